"""The waiters of one process form a queue: first come, first served. Only the first asks the servers."""

from __future__ import annotations

import threading
from collections import Counter
from typing import Any

import pytest

import redbolt
from redbolt import LockNotOwned, Retry
from redbolt._base.clock import now_ns
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.waiting import wait_loop
from redbolt.local import LocalNode, LocalNodes
from tests.support.actors import each_api, each_api_and_loop
from tests.support.clients import SLACK, eventually
from tests.support.deployments import NAME, Deployment, command_calls, stable_count
from tests.support.monitor import Monitor
from tests.support.programs import expect, finish, program, send_line
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check
from tests.support.waiters import HeldSection, Holder, Waiters, assert_no_keys_left, token_on, write_names

# ---- the order in which waiters acquire ----


@each_api_and_loop
def test_local_waiters_acquire_in_arrival_order(deployment: Deployment, waiters: Waiters) -> None:
    """At most ``max_handoffs`` waiters in a row are handed the lock; the next one asks the servers."""
    deployment.take()
    waiters.join_all(range(30))
    assert waiters.size == 30
    deployment.free()
    assert waiters.end() == [True] * 30
    assert waiters.served == list(range(30))


def test_holder_that_reacquires_at_once_does_not_overtake_a_waiter(deployment: Deployment) -> None:
    """The key is free during the holder's second acquire, because the waiter has not woken up yet."""
    lock = deployment.lock(max_handoffs=0)
    for number in range(10):
        waiters = Waiters(lambda: deployment.lock(max_handoffs=0))
        lock.acquire()
        waiters.join(number)
        lock.release()
        lock.acquire()
        assert waiters.served == [number]
        lock.release()
        waiters.end()
    assert_no_keys_left(deployment.servers)


@pytest.mark.usefixtures("untimed_turns")
def test_only_the_first_local_waiter_sends_attempts(
    deployment: Deployment, waiters: Waiters, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wait_loop, "HAND_OFF_WAIT_NS", 10**10)  # queued waiters must not time out and poll
    deployment.take()
    first = deployment.in_order()[0]
    ttl_query_count = command_calls(first, "PTTL") + 2  # joining the server-side queue runs two PTTLs
    waiters.join(0)
    eventually(
        lambda: command_calls(first, "PTTL") > ttl_query_count, what="the first waiter has queried the TTL"
    )
    with Monitor(first) as monitor:
        waiters.join_all(range(1, 20))
        assert threading.Event().wait(0.05) is False  # enough time for the waiters to send something
        assert "acquire" not in write_names(monitor.seen())
        deployment.free()
        waiters.end()
        # One waiter acquires the lock from the servers. The key is deleted on one server after the other, so
        # that may take several attempts. The other waiters get hand-offs, at most 16 in a row.
        writes = write_names(monitor.seen())
        acquires = writes.count("acquire")
        assert acquires <= (7 if deployment.lock_type == "RedLock" else 3)


def test_different_lock_names_have_separate_queues(deployment: Deployment, waiters: Waiters) -> None:
    deployment.take()
    waiters.join(0)
    other = deployment.lock("other")
    assert other.acquire(blocking=False)
    assert other._wait_queue is not waiters.queue
    other.release()
    deployment.free()


def test_plain_and_reentrant_locks_have_separate_queues(engine_kind: str, valkey: LocalNode) -> None:
    """The two locks store different Redis types under the same key, so a hand-off is impossible."""
    plain, reentrant = (
        lock_type(valkey.url, NAME, engine=engine_kind) for lock_type in (redbolt.Lock, redbolt.ReentrantLock)
    )
    assert plain._wait_queue is not reentrant._wait_queue
    assert plain._wait_queue is redbolt.Lock(valkey.url, NAME, 1, engine=engine_kind)._wait_queue
    assert reentrant._wait_queue is redbolt.ReentrantLock(valkey.url, NAME, 1, engine=engine_kind)._wait_queue


# ---- waiters that leave ----


@pytest.mark.parametrize("position", [0, 1, 2, 4])
def test_a_waiter_that_times_out_leaves_the_queue(
    deployment: Deployment, waiters: Waiters, position: int
) -> None:
    """The waiter that times out is first, second (the stall checker), in the middle, or last in the queue."""
    deployment.take()
    timeout = 0.1 * SLACK
    for number in range(5):
        if number == position:
            timed_waiter = waiters.join(number, blocking_timeout=timeout)
        else:
            waiters.join(number)
    started = now_ns()
    assert timed_waiter.result() is False
    assert now_ns() - started < (timeout + 5 * SLACK) * 1e9
    assert waiters.size == 4
    waiters.wait_until_listening()
    deployment.free()
    waiters.end()
    assert waiters.served == [number for number in range(5) if number != position]


def test_timeouts_during_hand_offs_do_not_affect_other_waiters(
    deployment: Deployment, waiters: Waiters
) -> None:
    """Every third waiter has a short timeout. All others acquire the lock, and none does so twice."""
    deployment.take()
    for number in range(24):
        waiters.join(number, blocking_timeout=0.003 * (1 + number) if number % 3 == 0 else None)
    deployment.free()
    results = waiters.end()
    assert waiters.served == [number for number in range(24) if results[number]]
    assert all(results[number] for number in range(24) if number % 3)


@pytest.mark.timing
@pytest.mark.parametrize("checker_leaves", [False, True])
def test_stall_checker_wakes_the_first_waiter_if_the_holder_never_releases(
    deployment: Deployment, waiters: Waiters, checker_leaves: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A hand-off does not wake the waiter that becomes first, so only the stall checker can wake it."""
    timeout = 0.3 * SLACK
    for module in ("wait_loop", "queue"):
        monkeypatch.setattr(f"redbolt._locks.redis.waiting.{module}.HAND_OFF_WAIT_NS", int(timeout * 1e9))
    holder, section = Holder(deployment.lock()), HeldSection()
    waiters.join(0, inside=section)
    waiters.join(1, deployment.lock(timeout=0.5 * SLACK), keep=True)
    waiters.join(2)
    holder.start_release().result()
    section.inside()
    waiters.join(3, blocking_timeout=0.15 * SLACK if checker_leaves else None)
    eventually(lambda: waiters.queue.stall_checker is not None, what="a waiter checks for a stalled holder")
    waiters.join(4)
    section.leave()
    eventually(lambda: waiters.served == [0, 1])
    with timing_check():
        assert waiters.queue.known_first is not waiters.queue.waiters[0]
    results = waiters.end()
    with timing_check():
        assert results == [True, True, True, not checker_leaves, True]
    assert waiters.served == [number for number in range(5) if results[number]]


@pytest.mark.timing
def test_waiters_acquire_in_order_as_unreleased_leases_expire(
    deployment: Deployment, waiters: Waiters
) -> None:
    """Several holders in a row never release the lock."""
    deployment.take(round(100 * SLACK))
    for number in range(3):
        waiters.join(number, deployment.lock(timeout=0.1 * SLACK), keep=True)
    waiters.join(3)
    assert waiters.end() == [True] * 4
    with timing_check():
        assert waiters.served == [0, 1, 2, 3]


@each_api
def test_clock_jump_wakes_only_the_waiters_that_have_timed_out(
    deployment: Deployment, waiters: Waiters, clock
) -> None:
    """The lock stays held during the jump, so only the clock change can wake the two timed-out waiters."""
    deployment.take(200_000)
    for number, timeout in enumerate([500.0, 100.0, 100.0, 500.0]):
        lock = deployment.lock(timeout=10_000, node_timeout=2000)  # requests must survive the clock jump
        waiters.join(number, lock, blocking_timeout=timeout)
    waiters.wait_until_listening()
    clock(101)
    assert [thread.result(5) for thread in waiters.threads[1:3]] == [False] * 2
    assert waiters.size == 2
    deployment.free()
    assert waiters.end() == [True, False, False, True]
    assert_no_keys_left(deployment.servers)  # the cleanup must finish before the fixture resets the clock


def test_clock_jump_times_out_all_queued_waiters(deployment: Deployment, waiters: Waiters, clock) -> None:
    """Even waiters that reach the front only after the jump, and never sent an attempt, return False."""
    for _ in range(5):
        deployment.take(20_000_000)
        for number in range(6):
            # A request may be in flight during the clock jump, and must not time out.
            waiters.join(number, deployment.lock(timeout=10_000, node_timeout=2000), blocking_timeout=100.0)
        waiters.wait_until_listening()
        clock(101)
        assert waiters.end() == [False] * 6
        deployment.free()
        assert_no_keys_left(deployment.servers)  # wait for the undos, which the next jump would expire


# ---- waiters with special arguments ----


def attempt_count(deployment: Deployment) -> int:
    """How many attempts have reached the servers, once none is in progress."""
    # For plain locks count only SET, because their script calls are undos and not attempts.
    names = ("evalsha", "eval") if deployment.lock_type == "ReentrantLock" else ("set",)
    return stable_count(lambda: sum(command_calls(server, *names) for server in deployment.servers))


def test_queued_waiter_counts_each_backoff_as_an_attempt(deployment: Deployment, waiters: Waiters) -> None:
    deployment.take()
    waiters.join(0)
    limited_waiter = waiters.join(1, deployment.lock(retry=Retry(3, 0.05)))
    last = waiters.join(2)
    waiters.wait_until_listening()
    before = attempt_count(deployment)
    assert limited_waiter.result() is False
    assert attempt_count(deployment) == before
    deployment.free()
    assert last.result()
    assert waiters.served == [0, 2]


def test_waiter_with_a_retry_count_receives_a_hand_off(deployment: Deployment, waiters: Waiters) -> None:
    with deployment.lock():
        waiters.join(0, deployment.lock(retry=Retry(1000, 0.05)))
        waiters.join(1, deployment.lock(retry=Retry(1000, 0.05)))
    assert waiters.end() == [True, True]
    assert waiters.served == [0, 1]


def test_next_waiter_takes_over_when_the_first_runs_out_of_attempts(
    deployment: Deployment, waiters: Waiters
) -> None:
    """The first waiter uses up its attempts, and then the next one starts to listen."""
    deployment.take()
    limited_waiter = waiters.join(0, deployment.lock(retry=Retry(3, 0.02)))
    waiters.join(1)
    assert limited_waiter.result() is False
    waiters.wait_until_listening()
    deployment.free()
    waiters.end()
    assert waiters.served == [1]


def test_waiter_with_its_own_token_receives_no_hand_off(deployment: Deployment, waiters: Waiters) -> None:
    """The lock is released to the servers instead, and the waiter acquires it there with its own token."""
    holder = deployment.lock()
    holder.acquire()
    seen: list[bytes | None] = []
    waiters.join(0, inside=lambda lock: seen.append(token_on(deployment.servers[0])), token="my own: 1")
    waiters.join(1)
    waiters.join(2, token="my own: 2")
    with Monitor(deployment.servers[0]) as monitor:
        holder.release()
        waiters.end()
        writes = write_names(monitor.seen())
    assert waiters.served == [0, 1, 2]
    assert seen == [b"my own: 1"]
    assert writes.count("hand off") == 1  # from waiter 0 to waiter 1
    assert writes.count("release") >= 3


@pytest.mark.parametrize("arguments", [{"blocking": False}, {"blocking_timeout": 0}])
def test_a_nonblocking_acquire_does_not_join_the_queue(
    deployment: Deployment, waiters: Waiters, arguments: Any
) -> None:
    deployment.take()
    waiters.join_all(range(3))
    waiters.wait_until_listening()
    before = attempt_count(deployment)
    assert deployment.lock().acquire(**arguments) is False
    assert attempt_count(deployment) == before + len(deployment.servers)
    assert waiters.size == 3
    deployment.free()
    waiters.end()
    assert waiters.served == [0, 1, 2]


@pytest.mark.parametrize("lock_type", ["Lock", "RedLock"])
def test_threads_that_share_a_non_thread_local_lock_acquire_in_order(
    engine_kind: str, valkeys: LocalNodes, lock_type: str
) -> None:
    """With ``thread_local=False`` the object has one lease: that of the current holder."""
    with Deployment(lock_type, engine_kind, list(valkeys)) as deployment:
        lock = deployment.lock(thread_local=False)
        waiters = Waiters(lambda: lock)
        lock.acquire()
        first = lock.lease
        seen: list[Lease | None] = []
        waiters.join_all(range(5), inside=lambda lock: seen.append(lock.lease))
        lock.release()
        assert waiters.end() == [True] * 5
        assert waiters.served == [0, 1, 2, 3, 4]
        assert len({lease.token for lease in [first, *seen] if lease is not None}) == 6
        assert lock.lease is None
        with pytest.raises(LockNotOwned):
            lock.release()
        assert_no_keys_left(deployment.servers)


@each_api
def test_callers_that_share_a_thread_local_lock_acquire_in_order(deployment: Deployment) -> None:
    lock = deployment.lock()
    waiters = Waiters(lambda: lock)
    lock.acquire()
    waiters.join_all(range(5))
    lock.release()
    assert waiters.end() == [True] * 5
    assert waiters.served == [0, 1, 2, 3, 4]
    assert_no_keys_left(deployment.servers)


# ---- mutual exclusion among many threads ----


@pytest.mark.parametrize("renewed", [False, True])
@pytest.mark.heavy
def test_fifty_threads_all_acquire_and_lose_no_update(deployment: Deployment, renewed: bool) -> None:
    """The order of acquisition depends on thread scheduling, so it is not checked."""
    threads, rounds = 50, 6
    counter = 0
    inside: list[int] = []
    order: list[int] = []
    violations: list[str] = []

    def work(number: int) -> None:
        nonlocal counter
        lock = deployment.lock(timeout=30, renew=renewed, node_timeout=5 * SLACK)
        for _ in range(rounds):
            with lock:
                inside.append(number)
                value = counter
                if inside != [number] or not lock.held:
                    violations.append(f"{inside}, held: {lock.held}")
                counter = value + 1
                order.append(number)
                inside.remove(number)

    workers = [InBackground(lambda number=number: work(number)) for number in range(threads)]  # type: ignore[misc]
    for worker in workers:
        worker.result(60)
    assert not violations
    assert counter == threads * rounds
    assert Counter(order) == dict.fromkeys(range(threads), rounds)
    assert deployment.lock()._wait_queue.lease is None
    assert_no_keys_left(deployment.servers)


# ---- forks ----


@pytest.mark.heavy
def test_a_forked_child_starts_with_an_empty_queue(deployment: Deployment) -> None:
    with program(
        "local_queues",
        "in_a_child",
        lock_type=deployment.lock_type,
        urls=deployment.urls,
        engine_kind=deployment.engine_kind,
    ) as process:
        deployment.take()
        expect(process, "in line")
        send_line(process)
        expect(process, "forked")
        deployment.free()
        finish(process)
    assert_no_keys_left(deployment.servers)
