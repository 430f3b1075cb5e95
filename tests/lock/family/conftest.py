"""Fixtures for the lock types that redbolt shares with Redisson."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from redbolt.local import LocalNode
from tests.support.actors import WAYS, Actors


@pytest.fixture(params=WAYS)
def actors(request: pytest.FixtureRequest, engine_kind: str, valkey: LocalNode) -> Iterator[Actors]:
    """Threads and tasks in turn, on an empty server, for each engine."""
    made = Actors(request.param, engine_kind, valkey)
    yield made
    made.close()


@pytest.fixture(params=WAYS)
def anywhere(request: pytest.FixtureRequest, engine_kind: str, node: LocalNode) -> Iterator[Actors]:
    """The same for each kind of server."""
    made = Actors(request.param, engine_kind, node)
    yield made
    made.close()
