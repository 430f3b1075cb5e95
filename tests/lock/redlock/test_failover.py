"""An address that always leads to the primary. After a failover new connections reach the new primary, and
open ones stay with the old one, which has become a replica.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from redbolt import NodesUnavailable
from redbolt._redis.quorum import FAULT, YES
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.key_trackers import watchers
from tests.support.middlebox import Middlebox
from tests.support.requests import InBackground, anew, attempt, by_name, causes, said
from tests.support.resp import OK, error
from tests.support.scripted import ScriptedNode

NAME = "name"


class Service(Middlebox):
    """An address in front of a primary and its successor."""

    def __init__(self, old: LocalNode, new: LocalNode) -> None:
        super().__init__(old)
        self.old, self.new = old, new

    def fail_over(self, *names: str) -> None:
        """Make the other server the primary, and copy these keys to it."""
        for name in names:
            value, life_ms = raw(self.old, "GET", name), raw(self.old, "PTTL", name)
            raw(self.new, "SET", name, value, "PX", life_ms)
        raw(self.old, "REPLICAOF", self.new.host, self.new.port)
        self.target = self.new


@pytest.fixture
def service(valkeys: LocalNodes) -> Iterator[Service]:
    old, new = list(valkeys)[:2]
    with Service(old, new) as service:
        yield service
    raw(old, "REPLICAOF", "NO", "ONE")


def test_first_acquire_after_failover_succeeds(make, service: Service) -> None:
    lock = make(service.url)
    assert lock.acquire(blocking=False)
    lock.release()
    service.fail_over()
    assert lock.acquire(blocking=False)
    assert raw(service.new, "EXISTS", NAME) == 1
    lock.release()
    assert raw(service.new, "EXISTS", NAME) == 0
    assert len(service.accepted) <= 3


@pytest.mark.parametrize("verb", ["release", "extend", "owned"])
def test_held_lock_can_be_extended_and_released_after_failover(make, service: Service, verb: str) -> None:
    lock = make(service.url)
    assert lock.acquire(blocking=False)
    service.fail_over(NAME)
    if verb == "extend":
        assert lock.extend(60)
        assert raw(service.new, "PTTL", NAME) > 30_000
    if verb == "owned":
        assert lock.owned()
    lock.release()
    assert raw(service.new, "EXISTS", NAME) == 0


def test_first_acquire_after_failover_succeeds_on_every_connection(make, service: Service) -> None:
    """Four threads have a connection each, and after the failover none of their attempts fails."""
    locks = [make(service.url, f"{number}") for number in range(4)]
    barrier = threading.Barrier(len(locks))

    def work(lock: Any) -> bool:
        barrier.wait()
        granted = lock.acquire(blocking=False)
        barrier.wait()
        lock.release()
        return bool(granted)

    for turn in range(2):
        if turn:
            service.fail_over()
        assert all(one.result() for one in [InBackground(lambda lock=lock: work(lock)) for lock in locks])  # type: ignore[misc]
    assert raw(service.new, "DBSIZE") == 0


@pytest.mark.slow
def test_renewed_lock_survives_failover(make, service: Service) -> None:
    lock = make(service.url, timeout=1.2 * SLACK, renew=True)
    assert lock.acquire(blocking=False)
    lease = lock.lease
    eventually(
        lambda: lease.renewal.renewed >= 1, what="its first renewal has opened the connection for renewals"
    )
    service.fail_over(NAME)
    renewed = lease.renewal.renewed
    eventually(lambda: lease.renewal.renewed >= renewed + 3 or not lock.held)
    assert lock.held
    assert raw(service.new, "PTTL", NAME) > 0
    lock.release()
    assert raw(service.new, "EXISTS", NAME) == 0


@pytest.mark.slow
def test_tracking_waiter_acquires_lock_on_new_primary(make, service: Service) -> None:
    for server in (service.old, service.new):
        raw(server, "SET", NAME, "somebody else's", "PX", int(1500 * SLACK))
    lock = make(service.url, blocking_timeout=20 * SLACK)
    waiting = InBackground(lambda: lock.acquire())
    eventually(lambda: watchers(service.old), what="it listens")
    service.fail_over()
    assert waiting.result(10)
    assert raw(service.new, "GET", NAME) not in (None, b"somebody else's")
    lock.release()


@contextmanager
def trying(make, url: str, seconds: float) -> Iterator[set[str]]:
    """Attempts without a pause; yields the causes of their errors."""
    lock, told = make(url), set[str]()
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        with pytest.raises(NodesUnavailable) as caught:
            lock.acquire(blocking=False)
        told.update(caught.value.causes.values())
    yield told


def test_reconnects_are_rate_limited_while_server_stays_replica(make, service: Service) -> None:
    raw(service.old, "REPLICAOF", service.new.host, service.new.port)
    seconds = 0.8
    with trying(make, service.url, seconds) as told:
        assert len(service.accepted) <= seconds * 10 + 2
    assert told == {"READONLY You can't write against a read only replica."}


TEXTS = [
    "READONLY You can't write against a read only replica.",
    "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.",
    "NOREPLICAS Not enough good replicas to write.",
    "NOAUTH Authentication required.",
    "ERR Error running script: @user_script: 1: -READONLY You can't write against a read only replica.",
]


@pytest.mark.parametrize("text", TEXTS, ids=lambda text: text.split()[0])
def test_server_state_error_is_retried_once_on_new_connection(
    engine_of: Callable[..., Any], text: str
) -> None:
    """The command is sent again on a new connection. If the reply is the same there, it is reported."""
    answers = [OK, error(text), OK, error(text), error(text)]
    for wanted in anew([[YES, YES], [YES, FAULT]]):
        said_so_far = iter(answers[:3] if wanted[1] == YES else [OK, *answers[3:]])
        with ScriptedNode(answer=by_name(SET=lambda _, left=said_so_far: next(left))) as node:  # type: ignore[misc]
            engine = engine_of(node.url)
            votes = attempt(engine)
            assert said(votes) == [YES]
            time.sleep(0.11)  # the minimum time between two connects
            votes = attempt(engine)
            assert said(votes) == wanted[1:]
            assert causes(votes) == [""] if wanted[1] == YES else [text]
            assert len(node.peers) == 2
