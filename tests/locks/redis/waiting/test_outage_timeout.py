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
"""The waiters' TTL in seconds, which is also their outage timeout. The current holder's TTL is much
longer.
"""
MAX_ERROR_DELAY = 1.0 + 0.5 * SLACK
"""Seconds that may pass between a waiter's deadline and the error."""


@pytest.fixture(params=LOCK_TYPES)
def proxied(
    request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes, actors
) -> Iterator[ProxiedAsyncDeployment]:
    with ProxiedAsyncDeployment(
        request.param, engine_kind, list(valkeys), classes=actors.classes
    ) as deployment:
        deployment.take()
        yield deployment


class WaiterThread:
    """A thread that waits for the lock, and records whether and when it got it."""

    def __init__(self, lock: AnyThreadLock, **arguments: Any) -> None:
        self.began = time.monotonic()
        self._thread = InBackground(lambda: self._work(lock, arguments))

    def _work(self, lock: AnyThreadLock, arguments: dict[str, Any]) -> tuple[bool, float]:
        try:
            granted = take_and_release(lock, **arguments).granted
        except NodesUnavailable:
            granted = False
        return granted, time.monotonic()

    def result(self) -> tuple[bool, float]:
        """Whether the thread acquired the lock, and when its wait ended."""
        return self._thread.result()

    @property
    def is_waiting(self) -> bool:
        return self._thread.is_alive()


def let_waiter_idle(proxied: ProxiedAsyncDeployment, seconds: float) -> None:
    """Wait until a waiter listens, and then for this many seconds."""
    eventually(lambda: proxied.ttl_query_count() > 0, what="the waiter listens for notifications")
    time.sleep(seconds)


# ---- the servers come back ----


@pytest.mark.timing
@each_api_and_loop
@pytest.mark.slow
def test_waiter_survives_a_short_outage_after_a_long_wait(proxied: ProxiedAsyncDeployment) -> None:
    """A waiter that has waited for longer than one lease does not give up at the first fault."""
    waiting = [
        WaiterThread(proxied.thread_lock(timeout=LEASE, local_queue=local_queue))
        for local_queue in (True, False) * 3
    ]
    let_waiter_idle(proxied, 1.5 * LEASE)
    proxied.disconnect()
    time.sleep(LEASE / 2)
    proxied.clear_faults()
    proxied.free()
    granted = [waiter.result()[0] for waiter in waiting]
    with timing_check():
        assert all(granted)


@pytest.mark.timing
@pytest.mark.slow
def test_outage_timeout_restarts_with_each_outage(proxied: ProxiedAsyncDeployment) -> None:
    """Each reply from the servers ends an outage, and the next outage restarts the timeout. The waiter may
    listen to other servers than before.
    """

    def ttl_query_count() -> int:
        return sum(map(ttl_queries, proxied.servers))

    lock = proxied.thread_lock(timeout=LEASE)
    waiting = WaiterThread(lock)
    let_waiter_idle(proxied, 0)
    for _ in range(4):
        proxied.disconnect()
        time.sleep(LEASE / 2)
        before = ttl_query_count()
        proxied.clear_faults()
        eventually(lambda before=before: ttl_query_count() > before, what="the waiter listens again")  # type: ignore[misc]
        eventually(lambda: lock._wait_queue.outage is None, what="the reply has arrived")
    proxied.free()
    granted, _ = waiting.result()
    with timing_check():
        assert granted


# ---- the servers do not come back ----


@pytest.mark.timing
@pytest.mark.slow
def test_all_waiters_give_up_together_after_an_outage_of_one_lease_length(
    proxied: ProxiedAsyncDeployment,
) -> None:
    """The waiters' timeouts run concurrently, not one after the other."""
    waiting = [WaiterThread(proxied.thread_lock(timeout=LEASE)) for _ in range(5)]
    let_waiter_idle(proxied, 1.5 * LEASE)
    outage_began = time.monotonic()
    proxied.disconnect()
    for waiter in waiting:
        granted, at = waiter.result()
        assert not granted
        assert at - outage_began >= LEASE
        with timing_check():
            assert at - outage_began < LEASE + MAX_ERROR_DELAY


@pytest.mark.slow
@pytest.mark.timing
def test_waiter_that_arrives_later_in_an_outage_gives_up_later(proxied: ProxiedAsyncDeployment) -> None:
    """Each waiter gives up after it has waited through the outage for its own lease length."""
    waiting = [WaiterThread(proxied.thread_lock(timeout=LEASE))]
    let_waiter_idle(proxied, 0)
    proxied.disconnect()
    time.sleep(LEASE / 2)
    waiting += [
        WaiterThread(proxied.thread_lock(timeout=LEASE)),
        WaiterThread(proxied.thread_lock(timeout=2 * LEASE)),
    ]
    for waiter, lease in zip(waiting, (LEASE, LEASE, 2 * LEASE), strict=True):
        granted, at = waiter.result()
        assert not granted
        assert at - waiter.began >= lease
        with timing_check():
            assert at - waiter.began < lease + MAX_ERROR_DELAY + LEASE / 2


@pytest.mark.timing
@pytest.mark.slow
def test_a_waiter_gives_up_before_a_first_waiter_with_a_longer_timeout(
    proxied: ProxiedAsyncDeployment,
) -> None:
    first = WaiterThread(proxied.thread_lock(timeout=LEASE), blocking_timeout=LEASE + 2 * MAX_ERROR_DELAY)
    let_waiter_idle(proxied, 0)
    second = WaiterThread(proxied.thread_lock(timeout=LEASE))
    proxied.disconnect()
    granted, at = second.result()
    assert not granted
    assert at - second.began >= LEASE
    with timing_check():
        assert at - second.began < LEASE + MAX_ERROR_DELAY
        assert first.is_waiting
    assert not first.result()[0]
