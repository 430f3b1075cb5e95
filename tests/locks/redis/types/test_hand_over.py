"""A lease goes from one thread or task to another: ``lease.hand_over()`` and ``lock.adopt(lease)``."""

from __future__ import annotations

import gc
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

import redbolt
from redbolt import LockError, LockLost, LockNotOwned
from redbolt._locks.redis.lease.lease import Lease
from tests.support.actors import Actors, each_api
from tests.support.all_nodes import run_on_all
from tests.support.clients import SLACK, eventually, raw
from tests.support.deployments import NAME, Deployment
from tests.support.renewed_locks import (
    NODE_TIMEOUT,
    ControlLock,
    has_full_ttl,
    key_ttls_ms,
    lease_of,
    make_renewed_lock,
    renewal_count,
    shorten_ttl,
    wait_for_renewal,
)
from tests.support.requests import InBackground
from tests.support.waiters import AnyLock, Holder, Waiters, assert_no_keys_left, tokens_on


def acquire_and_hand_over(actors: Actors, lock: AnyLock) -> Lease:
    """Acquire the lock, hand over its lease, and return the lease."""
    lock.acquire()
    lease = lease_of(lock)
    assert actors.do(lease.hand_over) is lease
    assert lock.lease is None
    assert not lock.held
    assert lease.held
    with pytest.raises(LockNotOwned):
        lock.release()
    with pytest.raises(LockNotOwned):
        actors.do(lease.hand_over)
    return lease


@pytest.mark.parametrize("actors", ["tasks"], indirect=True)
@pytest.mark.parametrize("timeout", [None, 30], ids=["renewed", "fixed"])
def test_lease_can_be_handed_over_between_a_task_and_a_thread(
    deployment: Deployment, actors, clock, timeout
) -> None:
    async_lock, sync_lock = (
        deployment.lock(timeout=timeout),
        deployment.lock(timeout=timeout, classes=redbolt),
    )
    lease = acquire_and_hand_over(actors, async_lock)
    sync_lock.adopt(lease)
    assert sync_lock.held
    assert sync_lock.owned()
    assert sync_lock.reacquire()
    assert lease.hand_over() is lease
    assert set(tokens_on(deployment.servers)) == {lease.token}
    async_lock.adopt(lease)
    if timeout is None:
        clock(10.1)
        wait_for_renewal(lease, 1)
    async_lock.release()
    assert_no_keys_left(deployment.servers)
    sync_lock.acquire()
    async_lock.adopt(lease_of(sync_lock).hand_over())
    assert async_lock.held
    async_lock.release()
    assert_no_keys_left(deployment.servers)


def test_adopter_inherits_the_hold_count(reentrant_deployment: Deployment, actors) -> None:
    def work() -> Lease:
        first = make_renewed_lock(reentrant_deployment)
        first.acquire()
        return acquire_and_hand_over(actors, first)

    lease = InBackground(work).result()
    lock = make_renewed_lock(reentrant_deployment)
    lock.adopt(lease)
    assert lock.acquire()
    for held in (3, 2, 1):
        assert raw(reentrant_deployment.servers[0], "HGETALL", NAME) == {lease.token: b"%d" % held}
        lock.release()
    assert_no_keys_left(reentrant_deployment.servers)


@pytest.mark.slow
def test_only_one_of_two_concurrent_adopters_gets_the_lease(deployment: Deployment, actors) -> None:
    for _ in range(20):
        lease = acquire_and_hand_over(actors, make_renewed_lock(deployment))
        barrier = threading.Barrier(2)

        def work(lease: Lease = lease, barrier: threading.Barrier = barrier) -> bool:
            lock = make_renewed_lock(deployment)
            barrier.wait()
            try:
                lock.adopt(lease)
            except LockError as error:
                assert "was not handed over" in str(error) or "has adopted this lease" in str(error)  # noqa: PT017
                return False
            barrier.wait()
            lock.release()
            return True

        threads = [InBackground(work), InBackground(work)]
        eventually(lambda barrier=barrier: barrier.n_waiting == 1 or barrier.broken)  # type: ignore[misc]
        barrier.wait()
        assert sorted(thread.result() for thread in threads) == [False, True]
        assert_no_keys_left(deployment.servers)


@each_api
def test_adopt_rejects_a_lease_that_is_not_offered_foreign_or_lost(
    deployment: Deployment, actors, clock
) -> None:
    lock = make_renewed_lock(deployment)
    lock.acquire()
    with pytest.raises(LockError, match="was not handed over"):
        make_renewed_lock(deployment).adopt(lease_of(lock))
    with pytest.raises(LockNotOwned, match="cannot hand over"):
        InBackground(partial(actors.do, lease_of(lock).hand_over)).result()
    lock.release()
    lease = acquire_and_hand_over(actors, lock)
    with pytest.raises(ValueError, match="does not belong to lock"):
        make_renewed_lock(deployment, name="another").adopt(lease)
    other: AnyLock = redbolt.Lock(deployment.urls[0], NAME, engine=deployment.engine_kind)
    if deployment.lock_type == "ReentrantLock":
        with pytest.raises(ValueError, match="does not belong to lock"):
            other.adopt(lease)
    lock.adopt(lease)
    with pytest.raises(LockError, match="was not handed over"):
        InBackground(lambda: make_renewed_lock(deployment).adopt(lease)).result()
    actors.do(lease.hand_over)
    run_on_all(deployment.servers, "DEL", NAME)
    clock(10.1)
    assert actors.do(lambda: lease.lost.wait(5 * SLACK))
    with pytest.raises(LockLost, match="its token is gone"):
        lock.adopt(lease)
    assert lock.lease is None
    with lock:
        assert lock.held
    with pytest.raises(LockError):
        lock.adopt(lease)


@each_api
def test_adopt_raises_if_the_caller_already_holds_the_lock(deployment: Deployment, actors, clock) -> None:
    first, second = make_renewed_lock(deployment), make_renewed_lock(deployment)
    lease = acquire_and_hand_over(actors, first)
    clock(25)
    eventually(lambda: renewal_count(lease) == 1)
    run_on_all(deployment.servers, "DEL", NAME)
    second.acquire()
    with pytest.raises(LockError, match="this caller already holds"):
        second.adopt(lease)
    second.release()


def test_unadopted_lease_is_not_renewed_after_garbage_collection(
    deployment: Deployment, actors, control_lock: Callable[[], ControlLock], clock
) -> None:
    lease: Lease | None = acquire_and_hand_over(actors, make_renewed_lock(deployment))
    shorten_ttl(deployment)
    del lease
    gc.collect()
    second = control_lock()
    clock(10.6)
    second.wait_until_renewed()
    assert max(key_ttls_ms(deployment)) <= 12_000


@each_api
def test_adopted_lease_is_not_renewed_after_its_adopter_exits(
    deployment: Deployment, actors, control_lock, clock
) -> None:
    lock = make_renewed_lock(deployment)
    lease = acquire_and_hand_over(actors, lock)
    InBackground(lambda: lock.adopt(lease)).result()
    shorten_ttl(deployment)
    second = control_lock()
    for _ in range(2):
        clock(10.6)
        second.wait_until_renewed()
    assert renewal_count(lease) == 0
    assert max(key_ttls_ms(deployment)) <= 12_000


@pytest.mark.parametrize("has_on_lost", [True, False])
def test_fixed_lease_is_renewed_after_adoption_by_a_renewing_lock(
    deployment: Deployment, actors, clock, has_on_lost: bool
) -> None:
    """The remaining validity decides when the lease is renewed, not the lease length of the new lock."""
    options: dict[str, Any] = {"on_lost": print} if has_on_lost else {}
    lease = acquire_and_hand_over(actors, deployment.lock(timeout=12, node_timeout=NODE_TIMEOUT, **options))
    shorten_ttl(deployment, ttl_ms=11_000)
    lock = make_renewed_lock(deployment)
    lock.adopt(lease)
    wait_for_renewal(lease, 1)  # at once, because less than two thirds of a lease are left
    eventually(lambda: has_full_ttl(deployment))
    assert lock.left() > 29
    shorten_ttl(deployment)
    clock(10.1)
    wait_for_renewal(lease, 2)
    lock.release()
    assert_no_keys_left(deployment.servers)


def test_adopted_lease_uses_the_adopters_max_hold(deployment: Deployment, actors, clock) -> None:
    lease = acquire_and_hand_over(actors, make_renewed_lock(deployment))
    lock = make_renewed_lock(deployment, 5, max_hold=10)
    lock.adopt(lease)
    assert 9 < lock.left() <= 10
    clock(10)
    assert not lock.held
    eventually(lambda: lock.lost.reason == "it was held for as long as max_hold permits")
    with pytest.raises(LockLost):
        lock.release()
    assert_no_keys_left(deployment.servers)


def test_adopted_stale_lease_is_not_handed_off_to_a_waiter(deployment: Deployment, actors) -> None:
    """The key was deleted before the adoption, and another caller now holds the lock."""
    lease = acquire_and_hand_over(actors, make_renewed_lock(deployment))
    run_on_all(deployment.servers, "DEL", NAME)
    holder, lock, waiters = (
        Holder(make_renewed_lock(deployment)),
        make_renewed_lock(deployment),
        Waiters(lambda: make_renewed_lock(deployment)),
    )
    lock.adopt(lease)
    waiters.join(0)
    with pytest.raises(LockLost):
        lock.release()
    assert waiters.served == []
    holder.start_release().result()
    assert waiters.end() == [True]
    assert_no_keys_left(deployment.servers)
