"""How long a waiter goes on waiting while the servers are unavailable."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import pytest

from redbolt import NodesUnavailable
from redbolt.local import LocalNodes
from tests.support.actors import each_api_and_loop
from tests.support.clients import SLACK, eventually
from tests.support.deployments import LOCK_TYPES, take_and_release, ttl_queries
from tests.support.requests import InBackground
from tests.support.tasks import AnyThreadLock, ProxiedAsyncDeployment
from tests.support.timing_checks import timing_check

LEASE = 0.6 * SLACK
"""Lease length in seconds of the lock that is waited for. Its current holder keeps it for much longer."""
LATE = 1.0 + 0.5 * SLACK
"""Seconds that may pass between the end of a waiter's time limit and the error."""


@pytest.fixture(params=LOCK_TYPES)
def cut(
    request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes, actors
) -> Iterator[ProxiedAsyncDeployment]:
    with ProxiedAsyncDeployment(request.param, engine_kind, list(valkeys), classes=actors.classes) as made:
        made.take()
        yield made


class Waiting:
    """A thread that waits for the lock, and the outcome."""

    def __init__(self, lock: AnyThreadLock, **arguments: Any) -> None:
        self.began = time.monotonic()
        self._thread = InBackground(lambda: self._work(lock, arguments))

    def _work(self, lock: AnyThreadLock, arguments: dict[str, Any]) -> tuple[bool, float]:
        try:
            granted = take_and_release(lock, **arguments).granted
        except NodesUnavailable:
            granted = False
        return granted, time.monotonic()

    def ended(self) -> tuple[bool, float]:
        """Whether it acquired the lock, and when its wait ended."""
        return self._thread.result()

    @property
    def goes_on(self) -> bool:
        return self._thread.is_alive()


def quiet(cut: ProxiedAsyncDeployment, seconds: float) -> None:
    """Wait until a waiter listens, and then for this many seconds."""
    eventually(lambda: cut.ttl_query_count() > 0, what="it listens")
    time.sleep(seconds)


# ---- the servers come back ----


@pytest.mark.timing
@each_api_and_loop
@pytest.mark.slow
def test_a_short_outage_after_a_long_wait(cut: ProxiedAsyncDeployment) -> None:
    """A waiter that has waited for longer than one lease does not give up at the first fault."""
    waiting = [Waiting(cut.thread_lock(timeout=LEASE, local_queue=line)) for line in (True, False) * 3]
    quiet(cut, 1.5 * LEASE)
    cut.disconnect()
    time.sleep(LEASE / 2)
    cut.clear_faults()
    cut.free()
    granted = [one.ended()[0] for one in waiting]
    with timing_check():
        assert all(granted)


@pytest.mark.timing
@pytest.mark.slow
def test_one_outage_after_the_other(cut: ProxiedAsyncDeployment) -> None:
    """Each reply of the servers ends an outage, and the time limit starts again with the next one. The waiter
    may listen to other servers than before.
    """

    def ttl_query_count() -> int:
        return sum(map(ttl_queries, cut.servers))

    lock = cut.thread_lock(timeout=LEASE)
    waiting = Waiting(lock)
    quiet(cut, 0)
    for _ in range(4):
        cut.disconnect()
        time.sleep(LEASE / 2)
        before = ttl_query_count()
        cut.clear_faults()
        eventually(lambda before=before: ttl_query_count() > before, what="it listens again")  # type: ignore[misc]
        eventually(lambda: lock._wait_queue.outage is None, what="the reply has arrived")
    cut.free()
    granted, _ = waiting.ended()
    with timing_check():
        assert granted


# ---- the servers do not come back ----


@pytest.mark.timing
@pytest.mark.slow
def test_all_waiters_give_up_together_after_an_outage_of_one_lease_length(
    cut: ProxiedAsyncDeployment,
) -> None:
    """All give up at the same time, not one after the other."""
    waiting = [Waiting(cut.thread_lock(timeout=LEASE)) for _ in range(5)]
    quiet(cut, 1.5 * LEASE)
    gone = time.monotonic()
    cut.disconnect()
    for one in waiting:
        granted, at = one.ended()
        assert not granted
        assert at - gone >= LEASE
        with timing_check():
            assert at - gone < LEASE + LATE


@pytest.mark.slow
@pytest.mark.timing
def test_who_came_later_gives_up_later(cut: ProxiedAsyncDeployment) -> None:
    """Each waiter gives up after an outage of one lease length of its own, during which it has waited."""
    waiting = [Waiting(cut.thread_lock(timeout=LEASE))]
    quiet(cut, 0)
    cut.disconnect()
    time.sleep(LEASE / 2)
    waiting += [Waiting(cut.thread_lock(timeout=LEASE)), Waiting(cut.thread_lock(timeout=2 * LEASE))]
    for one, lease in zip(waiting, (LEASE, LEASE, 2 * LEASE), strict=True):
        granted, at = one.ended()
        assert not granted
        assert at - one.began >= lease
        with timing_check():
            assert at - one.began < lease + LATE + LEASE / 2


@pytest.mark.timing
@pytest.mark.slow
def test_a_waiter_gives_up_before_a_first_waiter_with_a_longer_timeout(cut: ProxiedAsyncDeployment) -> None:
    first = Waiting(cut.thread_lock(timeout=LEASE), blocking_timeout=LEASE + 2 * LATE)
    quiet(cut, 0)
    second = Waiting(cut.thread_lock(timeout=LEASE))
    cut.disconnect()
    granted, at = second.ended()
    assert not granted
    assert at - second.began >= LEASE
    with timing_check():
        assert at - second.began < LEASE + LATE
        assert first.goes_on
    assert not first.ended()[0]
