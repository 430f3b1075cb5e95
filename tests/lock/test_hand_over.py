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
from redbolt.lease import Lease
from tests.support.actors import Actors, each_way
from tests.support.all_nodes import ask_all
from tests.support.clients import SLACK, eventually, raw
from tests.support.renewing import (
    LIMIT,
    Witness,
    age,
    count,
    is_young,
    lease_of,
    lives,
    once_more,
    renewed,
)
from tests.support.requests import InBackground
from tests.support.waiters import AnyLock, Holder, Waiters, nothing_left, tokens_on
from tests.support.waiting import NAME, Deployment


def handed(actors: Actors, lock: AnyLock) -> Lease:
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
def test_a_lease_goes_from_a_task_to_a_thread_and_back(
    deployment: Deployment, actors, clock, timeout
) -> None:
    of_task, of_thread = deployment.lock(timeout=timeout), deployment.lock(timeout=timeout, classes=redbolt)
    lease = handed(actors, of_task)
    of_thread.adopt(lease)
    assert of_thread.held
    assert of_thread.owned()
    assert of_thread.reacquire()
    assert lease.hand_over() is lease
    assert set(tokens_on(deployment.servers)) == {lease.token}
    of_task.adopt(lease)
    if timeout is None:
        clock(10.1)
        once_more(lease, 1)
    of_task.release()
    nothing_left(deployment.servers)
    of_thread.acquire()
    of_task.adopt(lease_of(of_thread).hand_over())
    assert of_task.held
    of_task.release()
    nothing_left(deployment.servers)


def test_the_adopter_holds_a_reentrant_lock_as_often(reentrant_deployment: Deployment, actors) -> None:
    def work() -> Lease:
        first = renewed(reentrant_deployment)
        first.acquire()
        return handed(actors, first)

    lease = InBackground(work).result()
    lock = renewed(reentrant_deployment)
    lock.adopt(lease)
    assert lock.acquire()
    for held in (3, 2, 1):
        assert raw(reentrant_deployment.servers[0], "HGETALL", NAME) == {lease.token: b"%d" % held}
        lock.release()
    nothing_left(reentrant_deployment.servers)


@pytest.mark.slow
def test_of_two_that_adopt_one_wins(deployment: Deployment, actors) -> None:
    for _ in range(20):
        lease = handed(actors, renewed(deployment))
        both = threading.Barrier(2)

        def work(lease: Lease = lease, both: threading.Barrier = both) -> bool:
            lock = renewed(deployment)
            both.wait()
            try:
                lock.adopt(lease)
            except LockError as error:
                assert "was not handed over" in str(error) or "has adopted this lease" in str(error)  # noqa: PT017
                return False
            both.wait()
            lock.release()
            return True

        threads = [InBackground(work), InBackground(work)]
        eventually(lambda both=both: both.n_waiting == 1 or both.broken)  # type: ignore[misc]
        both.wait()
        assert sorted(thread.result() for thread in threads) == [False, True]
        nothing_left(deployment.servers)


@each_way
def test_what_cannot_be_adopted(deployment: Deployment, actors, clock) -> None:
    lock = renewed(deployment)
    lock.acquire()
    with pytest.raises(LockError, match="was not handed over"):
        renewed(deployment).adopt(lease_of(lock))
    with pytest.raises(LockNotOwned, match="cannot hand over"):
        InBackground(partial(actors.do, lease_of(lock).hand_over)).result()
    lock.release()
    lease = handed(actors, lock)
    with pytest.raises(ValueError, match="does not belong to lock"):
        renewed(deployment, name="another").adopt(lease)
    other: AnyLock = redbolt.Lock(deployment.urls[0], NAME, engine=deployment.engine_kind)
    if deployment.lock_type == "ReentrantLock":
        with pytest.raises(ValueError, match="does not belong to lock"):
            other.adopt(lease)
    lock.adopt(lease)
    with pytest.raises(LockError, match="was not handed over"):
        InBackground(lambda: renewed(deployment).adopt(lease)).result()
    actors.do(lease.hand_over)
    ask_all(deployment.servers, "DEL", NAME)
    clock(10.1)
    assert actors.do(lambda: lease.lost.wait(5 * SLACK))
    with pytest.raises(LockLost, match="its token is gone"):
        lock.adopt(lease)
    assert lock.lease is None
    with lock:
        assert lock.held
    with pytest.raises(LockError):
        lock.adopt(lease)


@each_way
def test_who_holds_it_already_adopts_nothing(deployment: Deployment, actors, clock) -> None:
    first, second = renewed(deployment), renewed(deployment)
    lease = handed(actors, first)
    clock(25)
    eventually(lambda: count(lease) == 1)
    ask_all(deployment.servers, "DEL", NAME)
    second.acquire()
    with pytest.raises(LockError, match="this caller already holds"):
        second.adopt(lease)
    second.release()


def test_a_floating_lease_ends_with_the_last_reference(
    deployment: Deployment, actors, witness: Callable[[], Witness], clock
) -> None:
    lease: Lease | None = handed(actors, renewed(deployment))
    age(deployment)
    del lease
    gc.collect()
    second = witness()
    clock(10.6)
    second.sees_a_renewal()
    assert max(lives(deployment)) <= 12_000


@each_way
def test_an_adopted_lease_ends_with_its_adopter(deployment: Deployment, actors, witness, clock) -> None:
    lock = renewed(deployment)
    lease = handed(actors, lock)
    InBackground(lambda: lock.adopt(lease)).result()
    age(deployment)
    second = witness()
    for _ in range(2):
        clock(10.6)
        second.sees_a_renewal()
    assert count(lease) == 0
    assert max(lives(deployment)) <= 12_000


@pytest.mark.parametrize("watched", [True, False])
def test_a_fixed_lease_is_renewed_by_a_lock_that_renews(
    deployment: Deployment, actors, clock, watched: bool
) -> None:
    """The remaining validity decides when it is renewed, not the lease length of the new lock."""
    options: dict[str, Any] = {"on_lost": print} if watched else {}
    lease = handed(actors, deployment.lock(timeout=12, node_timeout=LIMIT, **options))
    age(deployment, ttl_ms=11_000)
    lock = renewed(deployment)
    lock.adopt(lease)
    once_more(lease, 1)  # at once, because less than two thirds of a lease are left
    eventually(lambda: is_young(deployment))
    assert lock.left() > 29
    age(deployment)
    clock(10.1)
    once_more(lease, 2)
    lock.release()
    nothing_left(deployment.servers)


def test_the_max_hold_of_the_adopter_counts(deployment: Deployment, actors, clock) -> None:
    lease = handed(actors, renewed(deployment))
    lock = renewed(deployment, 5, max_hold=10)
    lock.adopt(lease)
    assert 9 < lock.left() <= 10
    clock(10)
    assert not lock.held
    eventually(lambda: lock.lost.reason == "it was held for as long as max_hold permits")
    with pytest.raises(LockLost):
        lock.release()
    nothing_left(deployment.servers)


def test_a_lease_is_adopted_after_others_have_replaced_it(deployment: Deployment, actors) -> None:
    """Its new holder does not hand it off to a waiter while the lock has another holder."""
    lease = handed(actors, renewed(deployment))
    ask_all(deployment.servers, "DEL", NAME)
    holder, lock, line = (
        Holder(renewed(deployment)),
        renewed(deployment),
        Waiters(lambda: renewed(deployment)),
    )
    lock.adopt(lease)
    line.join(0)
    with pytest.raises(LockLost):
        lock.release()
    assert line.served == []
    holder.let_go().result()
    assert line.end() == [True]
    nothing_left(deployment.servers)
