"""Fixtures for the tests of the key-and-token API."""

from __future__ import annotations

from functools import partial

import pytest

from redbolt.local import LocalNode, LocalNodes
from tests.locks.redis.types.locker.helpers import STYLES, Locks
from tests.support.clients import urls_of


@pytest.fixture(params=STYLES)
def style(request: pytest.FixtureRequest, actors) -> partial[Locks]:
    """Run the test with each API style: `Locker`, and a `RedLock` without a name (manager style)."""
    return partial(STYLES[request.param], classes=actors.classes)


@pytest.fixture(params=[1, 3, 5])
def count(request: pytest.FixtureRequest) -> int:
    """The number of nodes."""
    number: int = request.param
    return number


@pytest.fixture
def servers(valkeys: LocalNodes, count: int) -> list[LocalNode]:
    """The first ``count`` test servers."""
    return list(valkeys)[:count]


@pytest.fixture
def locks(style, engine_kind: str, servers: list[LocalNode]) -> Locks:
    """The key-and-token API on the ``servers`` fixture."""
    return style(urls_of(servers), engine_kind)
