"""Fixtures for the tests of ReentrantLock."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from redbolt.local import LocalNode
from tests.lock.reentrant.helpers import Ear, Spot
from tests.support.clients import HasAddress


@pytest.fixture
def spot(engine_kind: str, valkey: LocalNode, actors) -> Spot:
    """A Valkey server, for tests that do not depend on the kind of server."""
    return Spot(valkey, engine_kind, actors.classes)


@pytest.fixture
def any_spot(engine_kind: str, node: LocalNode, actors) -> Spot:
    """Each kind of server in turn."""
    return Spot(node, engine_kind, actors.classes)


@pytest.fixture
def listen() -> Iterator[Callable[[HasAddress, str], Ear]]:
    """Subscribe to a channel of a server: ``listen(node, channel)``."""
    made: list[Ear] = []

    def make(node: HasAddress, channel: str) -> Ear:
        made.append(Ear(node, channel))
        return made[-1]

    yield make
    for one in made:
        one.close()
