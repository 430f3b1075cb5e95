"""Locks behind an endpoint that always resolves to the current primary.

After a failover, new connections reach the new primary. Open connections stay with the old primary, which is
now a replica.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from redbolt import NodesUnavailable
from redbolt._redis.protocol.quorum import FAULT, YES
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.key_trackers import tracking_clients
from tests.support.middlebox import Middlebox
from tests.support.requests import InBackground, attempt, by_command, causes, node_votes, with_new_engines
from tests.support.resp import OK, error
from tests.support.scripted_node import ScriptedNode

NAME = "name"


class PrimaryEndpoint(Middlebox):
    """A proxy that forwards each new connection to the current primary."""

    def __init__(self, old: LocalNode, new: LocalNode) -> None:
        super().__init__(old)
        self.old, self.new = old, new

    def fail_over(self, *names: str) -> None:
        """Make the other server the primary, and copy these keys to it."""
        for name in names:
            value, ttl_ms = raw(self.old, "GET", name), raw(self.old, "PTTL", name)
            raw(self.new, "SET", name, value, "PX", ttl_ms)
        raw(self.old, "REPLICAOF", self.new.host, self.new.port)
        self.target = self.new


@pytest.fixture
def endpoint(valkeys: LocalNodes) -> Iterator[PrimaryEndpoint]:
    old, new = list(valkeys)[:2]
    with PrimaryEndpoint(old, new) as endpoint:
        yield endpoint
    raw(old, "REPLICAOF", "NO", "ONE")


def test_first_acquire_after_failover_succeeds(make, endpoint: PrimaryEndpoint) -> None:
    lock = make(endpoint.url)
    assert lock.acquire(blocking=False)
    lock.release()
    endpoint.fail_over()
    assert lock.acquire(blocking=False)
    assert raw(endpoint.new, "EXISTS", NAME) == 1
    lock.release()
    assert raw(endpoint.new, "EXISTS", NAME) == 0
    assert len(endpoint.accepted) <= 3


@pytest.mark.parametrize("operation", ["release", "extend", "owned"])
def test_held_lock_can_be_extended_and_released_after_failover(
    make, endpoint: PrimaryEndpoint, operation: str
) -> None:
    lock = make(endpoint.url)
    assert lock.acquire(blocking=False)
    endpoint.fail_over(NAME)
    if operation == "extend":
        assert lock.extend(60)
        assert raw(endpoint.new, "PTTL", NAME) > 30_000
    if operation == "owned":
        assert lock.owned()
    lock.release()
    assert raw(endpoint.new, "EXISTS", NAME) == 0


def test_first_acquire_after_failover_succeeds_on_every_connection(make, endpoint: PrimaryEndpoint) -> None:
    """Four threads have a connection each, and after the failover none of their attempts fails."""
    locks = [make(endpoint.url, f"{number}") for number in range(4)]
    barrier = threading.Barrier(len(locks))

    def work(lock: Any) -> bool:
        barrier.wait()
        granted = lock.acquire(blocking=False)
        barrier.wait()
        lock.release()
        return bool(granted)

    for phase in range(2):
        if phase:
            endpoint.fail_over()
        assert all(one.result() for one in [InBackground(lambda lock=lock: work(lock)) for lock in locks])  # type: ignore[misc]
    assert raw(endpoint.new, "DBSIZE") == 0


@pytest.mark.slow
def test_renewed_lock_survives_failover(make, endpoint: PrimaryEndpoint) -> None:
    lock = make(endpoint.url, timeout=1.2 * SLACK, renew=True)
    assert lock.acquire(blocking=False)
    lease = lock.lease
    eventually(
        lambda: lease.renewal.renewed >= 1, what="the first renewal has opened the watchdog's connection"
    )
    endpoint.fail_over(NAME)
    renewed = lease.renewal.renewed
    eventually(lambda: lease.renewal.renewed >= renewed + 3 or not lock.held)
    assert lock.held
    assert raw(endpoint.new, "PTTL", NAME) > 0
    lock.release()
    assert raw(endpoint.new, "EXISTS", NAME) == 0


@pytest.mark.slow
def test_tracking_waiter_acquires_lock_on_new_primary(make, endpoint: PrimaryEndpoint) -> None:
    for server in (endpoint.old, endpoint.new):
        raw(server, "SET", NAME, "somebody else's", "PX", int(1500 * SLACK))
    lock = make(endpoint.url, blocking_timeout=20 * SLACK)
    waiting = InBackground(lambda: lock.acquire())
    eventually(lambda: tracking_clients(endpoint.old), what="the waiter has enabled tracking")
    endpoint.fail_over()
    assert waiting.result(10)
    assert raw(endpoint.new, "GET", NAME) not in (None, b"somebody else's")
    lock.release()


@contextmanager
def failing_attempts(make, url: str, seconds: float) -> Iterator[set[str]]:
    """Attempt to acquire without backoff for ``seconds``, and yield the causes of the errors."""
    lock, error_causes = make(url), set[str]()
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        with pytest.raises(NodesUnavailable) as caught:
            lock.acquire(blocking=False)
        error_causes.update(caught.value.causes.values())
    yield error_causes


@pytest.mark.heavy
def test_reconnects_are_rate_limited_while_server_stays_replica(make, endpoint: PrimaryEndpoint) -> None:
    raw(endpoint.old, "REPLICAOF", endpoint.new.host, endpoint.new.port)
    seconds = 0.8
    with failing_attempts(make, endpoint.url, seconds) as error_causes:
        assert len(endpoint.accepted) <= seconds * 10 + 2
    assert error_causes == {"READONLY You can't write against a read only replica."}


SERVER_STATE_ERRORS = [
    "READONLY You can't write against a read only replica.",
    "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.",
    "NOREPLICAS Not enough good replicas to write.",
    "NOAUTH Authentication required.",
    "ERR Error running script: @user_script: 1: -READONLY You can't write against a read only replica.",
]


@pytest.mark.parametrize("text", SERVER_STATE_ERRORS, ids=lambda text: text.split()[0])
def test_server_state_error_is_retried_once_on_new_connection(
    engine_of: Callable[..., Any], text: str
) -> None:
    """If the retry on the new connection gets the same error, the node's vote is a fault."""
    replies = [OK, error(text), OK, error(text), error(text)]
    for expected in with_new_engines([[YES, YES], [YES, FAULT]]):
        remaining_replies = iter(replies[:3] if expected[1] == YES else [OK, *replies[3:]])
        with ScriptedNode(answer=by_command(SET=lambda _, left=remaining_replies: next(left))) as node:  # type: ignore[misc]
            engine = engine_of(node.url)
            votes = attempt(engine)
            assert node_votes(votes) == [YES]
            time.sleep(0.11)  # wait out the minimum interval between connection attempts
            votes = attempt(engine)
            assert node_votes(votes) == expected[1:]
            assert causes(votes) == ([""] if expected[1] == YES else [text])
            assert len(node.peers) == 2
