"""Lock libraries of other projects, running next to redbolt."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from redbolt.local import LocalNode
from tests.long.interop.nodejs import NodeRedisson, NodeRedlock
from tests.support import npm, redisson
from tests.support.clients import HasAddress
from tests.support.npm import Peer
from tests.support.redisson import JavaPeer, JavaRedisson


def _are_peers_required() -> bool:
    """Whether a missing peer library is a failure: in CI, or if the environment requires it."""
    return bool(os.environ.get("CI") or os.environ.get("REDBOLT_REQUIRE_PEERS"))


def _skip_or_fail(reason: str | None) -> None:
    """Skip the test for that reason, if any; fail it if peer libraries are required."""
    if reason is not None and _are_peers_required():
        pytest.fail(f"{reason}; REDBOLT_REQUIRE_PEERS or CI is set, so it must be there")
    if reason is not None:
        pytest.skip(reason)


def require_node() -> None:
    """Skip or fail the test if Node is missing."""
    _skip_or_fail(npm.missing())


def require_java() -> None:
    """Skip or fail the test if Java or Maven is missing."""
    _skip_or_fail(redisson.missing())


@pytest.fixture(scope="session")
def _npm() -> None:
    """Install the npm packages."""
    require_node()
    npm.installed()


@pytest.fixture(scope="session")
def redlock_peer(_npm: None) -> Iterator[Peer]:
    """The process that runs npm ``redlock``."""
    with Peer("redlock") as peer:
        yield peer


@pytest.fixture(scope="session")
def redisson_peer(_npm: None) -> Iterator[Peer]:
    """The process that runs npm ``node-redisson``."""
    with Peer("redisson") as peer:
        yield peer


@pytest.fixture
def node_redlock(redlock_peer: Peer) -> Iterator[Callable[..., NodeRedlock]]:
    """A function that makes a Redlock of npm ``redlock`` on some servers: ``node_redlock(server, ...,
    retryCount=3)``.
    """
    clients: list[NodeRedlock] = []

    def make(*servers: HasAddress, **settings: float) -> NodeRedlock:
        clients.append(NodeRedlock(redlock_peer, servers, **settings))
        return clients[-1]

    yield make
    for client in clients:
        client.close()


@pytest.fixture
def node_redisson(redisson_peer: Peer) -> Iterator[Callable[..., NodeRedisson]]:
    """A function that makes a client of npm ``node-redisson`` with its own UUID: ``node_redisson(server)``,
    or ``node_redisson(server, watchdog_ms=300)``.
    """
    clients: list[NodeRedisson] = []

    def make(server: HasAddress, **options: Any) -> NodeRedisson:
        clients.append(NodeRedisson(redisson_peer, server, **options))
        return clients[-1]

    yield make
    for client in clients:
        client.close()


@pytest.fixture(scope="session")
def java_peer() -> Iterator[JavaPeer]:
    """The process that runs Redisson for Java."""
    require_java()
    with JavaPeer() as peer:
        yield peer


@pytest.fixture
def java_redisson(java_peer: JavaPeer) -> Iterator[Callable[..., JavaRedisson]]:
    """A function that makes a client of Redisson for Java with its own id: ``java_redisson(server)``, or
    ``java_redisson(server, watchdog_ms=300)``.
    """
    clients: list[JavaRedisson] = []

    def make(server: HasAddress, **options: Any) -> JavaRedisson:
        clients.append(JavaRedisson(java_peer, server, **options))
        return clients[-1]

    yield make
    for client in clients:
        client.close()


@pytest.fixture
def java(valkey: LocalNode, java_redisson: Callable[..., JavaRedisson]) -> JavaRedisson:
    """A client of Redisson for Java, connected to the `valkey` server."""
    return java_redisson(valkey)
