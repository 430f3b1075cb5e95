"""A ``with`` block owns its lease: it releases only that lease, and reports its loss."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockError, LockLost, LockNotOwned, ReleaseUnconfirmed
from redbolt._locks.redis.waiting.turn_limits import LONG_TURN_NS
from redbolt.local import LocalNode
from tests.support.clients import SLACK, eventually, raw
from tests.support.python_calls import python_calls
from tests.support.requests import fast_forward
from tests.support.tasks import in_tasks

NAME = "name"
LOCK_TYPES = [redbolt.Lock, redbolt.ReentrantLock]


class WorkerThread:
    """A thread that runs calls one at a time."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(1)

    def __call__(self, call: Callable[..., Any], *arguments: Any) -> Any:
        return self._pool.submit(call, *arguments).result(20 * SLACK)

    def submit(self, call: Callable[..., Any], *arguments: Any) -> Any:
        return self._pool.submit(call, *arguments)

    def shutdown(self) -> None:
        self._pool.shutdown()


@pytest.fixture
def threads() -> Iterator[tuple[WorkerThread, WorkerThread, WorkerThread]]:
    workers = WorkerThread(), WorkerThread(), WorkerThread()
    yield workers
    for thread in workers:
        thread.shutdown()


def key_exists(node: LocalNode) -> bool:
    return bool(raw(node, "EXISTS", NAME))


def generator_block(lock: Any) -> Iterator[None]:
    """A generator like a fixture or a dependency: its block may begin and end in different threads."""
    with lock:
        yield


# ---- threads ----


def test_block_is_still_renewed_after_its_entering_thread_exits(
    engine_kind: str, valkey: LocalNode, clock: Any
) -> None:
    lock = redbolt.Lock(valkey.url, NAME, 10, renew=True, engine=engine_kind)
    generator, first = generator_block(lock), WorkerThread()
    first(next, generator)
    lease = lock._open_blocks[0].lease
    first.shutdown()
    clock(5)
    eventually(lambda: lease.left() > 8, what="the lease is renewed")
    assert next(generator, "over") == "over"
    assert not key_exists(valkey)


def test_a_block_that_outlives_its_lease_does_not_release_the_next_holders_lock(
    engine_kind: str, valkey: LocalNode, threads: Any, clock: Any
) -> None:
    """Threads share one lock object: the first block outlives its lease, and the second holds the lock."""
    lock = redbolt.Lock(valkey.url, NAME, 10, thread_local=False, engine=engine_kind)
    first, second, _ = threads
    slow, next_block = generator_block(lock), generator_block(lock)
    first(next, slow)
    clock(11)
    raw(valkey, "DEL", NAME)
    second(next, next_block)
    with pytest.raises(LockLost):
        first(next, slow)
    assert key_exists(valkey)
    assert lock.held
    assert second(next, next_block, "over") == "over"
    assert not key_exists(valkey)


def test_release_after_expiry_does_not_release_the_next_holders_lock(
    engine_kind: str, valkey: LocalNode, threads: Any, clock: Any
) -> None:
    """Even without a ``with`` block, a thread that has acquired the lock releases only its own lease."""
    lock = redbolt.Lock(valkey.url, NAME, 10, thread_local=False, engine=engine_kind)
    first, second, third = threads
    assert first(lock.acquire)
    clock(11)
    raw(valkey, "DEL", NAME)
    assert second(lock.acquire)
    assert first(lambda: lock.held) is False
    with pytest.raises(LockLost):
        first(lock.extend, 5)
    with pytest.raises(LockLost):
        first(lock.release)
    assert key_exists(valkey)
    third(lock.release)  # any thread may release the current lease
    assert not key_exists(valkey)


@pytest.mark.parametrize("scenario", ["another object", "a known loss", "an unanswered release"])
def test_late_release_does_not_release_the_next_holders_lock(
    engine_kind: str, valkey: LocalNode, threads: Any, clock: Any, scenario: str
) -> None:
    """The cases: another lock object has held the lock in between, the first holder knows of its loss, or it
    retries an unconfirmed release.
    """
    lock = redbolt.Lock(valkey.url, NAME, 600, thread_local=False, node_timeout=5, engine=engine_kind)
    other = redbolt.Lock(valkey.url, NAME, 10, engine=engine_kind)
    first, second, _ = threads
    assert first(lock.acquire)
    if scenario == "an unanswered release":
        valkey.pause()
        with pytest.raises(ReleaseUnconfirmed):
            fast_forward(clock, partial(first, lock.release))
        valkey.resume()
        eventually(lambda: not key_exists(valkey))
    else:
        raw(valkey, "DEL", NAME)
    if scenario == "a known loss":
        with pytest.raises(LockLost):
            first(lock.extend, 5)
    if scenario == "another object":
        assert second(other.acquire)
        second(other.release)
    assert second(partial(lock.acquire, blocking_timeout=5))
    if scenario == "an unanswered release":
        first(lock.release)
    else:
        with pytest.raises(LockLost):
            first(lock.release)
    assert key_exists(valkey)
    first(lock.release)  # any thread may release the current lease
    assert not key_exists(valkey)


def test_a_pool_thread_does_not_hold_the_lock_of_another_request(
    engine_kind: str, valkey: LocalNode, threads: Any
) -> None:
    """Web frameworks run each call in a thread pool, in a copy of the request's context. A thread that enters
    the block of one request does not hold the lock when it serves another request.
    """
    lock = redbolt.ReentrantLock(valkey.url, NAME, 20, engine=engine_kind)
    plain = redbolt.Lock(valkey.url, "plain", 20, engine=engine_kind)
    first, second, _ = threads

    def run(call: Callable[..., Any], *arguments: Any) -> Any:
        return contextvars.copy_context().run(call, *arguments)

    for one in (lock, plain):
        generator = generator_block(one)
        first(run, next, generator)
        assert first(run, lambda one=one: one.acquire(blocking=False)) is False
        assert first(run, lambda one=one: one.held) is False
        with pytest.raises(LockNotOwned):
            first(run, one.release)
        waiting = first.submit(run, one.acquire)
        assert second(run, next, generator, "over") == "over"
        assert waiting.result(20 * SLACK)
        first(run, one.release)


def test_reentry_works_through_contextmanager_and_exit_stack(engine_kind: str, valkey: LocalNode) -> None:
    lock = redbolt.ReentrantLock(valkey.url, NAME, 20, engine=engine_kind)

    @contextmanager
    def wrapped() -> Iterator[None]:
        with lock:
            yield

    with wrapped(), wrapped(), ExitStack() as stack:
        stack.enter_context(lock)
        assert lock.hold_count == 3
    assert not key_exists(valkey)


def test_block_exit_releases_a_lease_acquired_after_a_loss(
    engine_kind: str, valkey: LocalNode, clock: Any
) -> None:
    lock = redbolt.Lock(valkey.url, NAME, 10, engine=engine_kind)
    with pytest.raises(LockLost):
        with lock:
            clock(11)
            raw(valkey, "DEL", NAME)
            assert not lock.held
            assert lock.acquire()
    assert not key_exists(valkey)


@pytest.mark.parametrize("lock_type", LOCK_TYPES)
def test_a_block_can_release_and_acquire_its_lock_again(
    engine_kind: str, valkey: LocalNode, lock_type: Any
) -> None:
    lock = lock_type(valkey.url, NAME, 10, engine=engine_kind)
    with lock:
        lock.release()
        assert not key_exists(valkey)
        lock.acquire()
    assert not key_exists(valkey)
    with pytest.raises(LockNotOwned):
        with lock:
            lock.release()
    with pytest.raises(LockNotOwned):
        with lock:
            lease = lock.lease
            assert lease is not None
            lease.hand_over()
    assert lease.held  # the block does not release a lease that was handed over


def test_a_lease_handed_over_inside_a_block_belongs_to_the_adopter(
    engine_kind: str, valkey: LocalNode, threads: Any
) -> None:
    lock = redbolt.Lock(valkey.url, NAME, 10, engine=engine_kind)
    with pytest.raises(LockNotOwned):
        with lock:
            assert lock.lease is not None
            lease = lock.lease.hand_over()
            threads[0](lock.adopt, lease)
            assert threads[0](lambda: lock.held)
            assert threads[0](lock.extend, 5)
    assert key_exists(valkey)
    threads[0](lock.release)
    assert not key_exists(valkey)


def test_reading_lost_in_a_non_holder_thread_raises_lock_not_owned(
    engine_kind: str, valkey: LocalNode, threads: Any
) -> None:
    lock = redbolt.Lock(valkey.url, NAME, 1, renew=True, engine=engine_kind)
    helper, *_ = threads
    assert helper(lambda: lock.lost.is_set()) is False  # the lock is not held
    lock.acquire()
    lost = lock.lost
    with pytest.raises(LockNotOwned, match=r"read lock\.lost in that thread, and pass the object on"):
        helper(lambda: lock.lost)
    raw(valkey, "DEL", NAME)
    assert helper(lost.wait, 5 * SLACK)
    with pytest.raises(LockNotOwned, match=r"read lock\.lost in that thread"):
        helper(lambda: lock.lost)
    with pytest.raises(LockLost):
        lock.release()


def test_second_acquire_by_the_holder_returns_false_or_raises(engine_kind: str, valkey: LocalNode) -> None:
    """A call that does not wait returns False. A call that would wait for its own lock raises an error."""
    lock = redbolt.Lock(valkey.url, NAME, engine=engine_kind)
    with lock:
        assert lock.acquire(blocking=False) is False
        assert lock.acquire(blocking_timeout=0) is False
        with pytest.raises(LockError, match="wait for itself"):
            lock.acquire()
        assert lock.owned()


@pytest.mark.parametrize("no_local_queue", [False, True])
def test_self_deadlock_is_detected_through_another_lock_object(
    engine_kind: str, valkey: LocalNode, no_local_queue: bool
) -> None:
    options: dict[str, Any] = {"engine": engine_kind, "local_queue": not no_local_queue}
    with redbolt.Lock(valkey.url, NAME, **options):
        for url in (valkey.url, valkey.url.replace("127.0.0.1", "localhost")):
            other = redbolt.Lock(url, NAME, **options)
            with pytest.raises(LockError, match="through another object, so it would wait for itself"):
                other.acquire()
            assert other.acquire(blocking=False) is False
            assert other.acquire(blocking_timeout=0.05) is False
        assert redbolt.Lock(valkey.url, "another", **options).acquire()


def test_ttl_follows_the_longest_lease_of_the_open_holds(engine_kind: str, valkey: LocalNode) -> None:
    def ttl() -> float:
        return raw(valkey, "PTTL", NAME) / 1000

    def lock(timeout: float | None, **options: Any) -> redbolt.ReentrantLock:
        return redbolt.ReentrantLock(valkey.url, NAME, timeout, engine=engine_kind, **options)

    with lock(60) as outer:
        for inner in (lock(1), lock(1, renew=True)):
            with inner:
                assert ttl() > 50
            assert ttl() > 50
        with lock(3600):
            assert ttl() > 3500
        assert 50 < ttl() <= 60
        outer.extend(600, replace_ttl=True)
        with lock(1):
            assert ttl() > 500  # the outer hold's 600 s extension still applies
        assert ttl() > 500


def test_renewing_hold_inside_a_fixed_hold_renews_only_while_open(
    engine_kind: str, valkey: LocalNode, clock: Any
) -> None:
    fixed = redbolt.ReentrantLock(valkey.url, NAME, 12, engine=engine_kind)
    renewed = redbolt.ReentrantLock(valkey.url, NAME, 9, renew=True, engine=engine_kind)
    with fixed:
        with renewed:
            for _ in range(4):
                clock(5)
                eventually(lambda: fixed.left() > 11, what="the lease is renewed")
        assert fixed.lease is not None
        assert not fixed.lease.renewed
        assert 10 < fixed.left() < 12
        clock(11)
        assert fixed.left() < 1
        with renewed:
            clock(8)
            eventually(lambda: fixed.left() > 11, what="the lease is renewed again")
    assert not key_exists(valkey)


def test_a_bound_on_lost_callback_does_not_keep_its_object_alive(engine_kind: str, valkey: LocalNode) -> None:
    class Job:
        def __init__(self) -> None:
            self.lock = redbolt.Lock(valkey.url, NAME, 0.5, renew=True, on_lost=self.stop, engine=engine_kind)

        def stop(self, lease: Any, reason: str) -> None:
            raise AssertionError

    import gc

    job = Job()
    job.lock.acquire()
    del job
    gc.collect()
    eventually(lambda: not key_exists(valkey), what="the key has expired")


def test_exposed_token_cannot_release_the_next_holders_lock(
    engine_kind: str, valkey: LocalNode, threads: Any
) -> None:
    first, second = (redbolt.Lock(valkey.url, NAME, engine=engine_kind) for _ in range(2))
    first.acquire()
    assert first.lease is not None
    lease, token = first.lease, first.lease.token
    waiting = threads[0].submit(second.acquire)
    eventually(lambda: second._wait_queue.waiters)
    first.release()
    assert waiting.result(20 * SLACK)
    assert not redbolt.Locker(valkey.url, engine=engine_kind).release(NAME, token)
    assert not redbolt.Locker(valkey.url, engine=engine_kind).release(NAME, lease.token)
    assert threads[0](second.owned)
    threads[0](second.release)


# ---- tasks ----


@in_tasks
async def test_a_task_block_that_outlives_its_lease_does_not_release_the_next_holders_lock(
    engine_kind: str, loop_kind: str, valkey: LocalNode, clock: Any
) -> None:
    lock = redbolt.asyncio.Lock(valkey.url, NAME, 10, thread_local=False, engine=engine_kind)
    go, entered = asyncio.Event(), asyncio.Event()

    async def slow() -> None:
        async with lock:
            entered.set()
            await go.wait()

    first = asyncio.create_task(slow())
    await entered.wait()
    clock(11)
    raw(valkey, "DEL", NAME)
    async with lock:
        go.set()
        with pytest.raises(LockLost):
            await first
        assert key_exists(valkey)
        assert lock.held
    assert not key_exists(valkey)


@in_tasks
async def test_reading_lost_in_a_child_task_raises_lock_not_owned(
    engine_kind: str, loop_kind: str, valkey: LocalNode
) -> None:
    lock = redbolt.asyncio.Lock(valkey.url, NAME, engine=engine_kind)

    async def ask() -> Any:
        return lock.lost

    async with lock:
        with pytest.raises(LockNotOwned, match=r"another task: read lock\.lost in that task"):
            await asyncio.create_task(ask())
    assert not (await asyncio.create_task(ask())).is_set()


@in_tasks
async def test_second_acquire_by_the_holding_task_returns_false_or_raises(
    engine_kind: str, loop_kind: str, valkey: LocalNode
) -> None:
    lock, other = (redbolt.asyncio.Lock(valkey.url, NAME, engine=engine_kind) for _ in range(2))
    async with lock:
        assert await lock.acquire(blocking=False) is False
        for one in (lock, other):
            with pytest.raises(LockError, match="wait for itself"):
                await one.acquire()
        assert await other.acquire(blocking_timeout=0.05) is False


@in_tasks
async def test_holder_may_run_a_second_acquire_in_another_task(
    engine_kind: str, loop_kind: str, valkey: LocalNode
) -> None:
    """The lease will belong to the task that calls `acquire`. That task is not blocked, so it can release."""
    lock, other = (redbolt.asyncio.Lock(valkey.url, NAME, engine=engine_kind) for _ in range(2))
    async with lock:
        waiting = asyncio.create_task(other.acquire())
        while not lock._wait_queue.waiters:
            await asyncio.sleep(0)
            assert not waiting.done()
    assert await waiting
    await other.release()


@in_tasks
async def test_calls_wrapped_in_a_task_apply_to_the_callers_lost_lease(
    engine_kind: str, loop_kind: str, valkey: LocalNode
) -> None:
    """The calls use the caller's lease even with ``thread_local=False``, while another task has the current
    lease.
    """
    lock = redbolt.asyncio.Lock(valkey.url, NAME, 10, thread_local=False, engine=engine_kind)
    await lock.acquire()
    raw(valkey, "DEL", NAME)
    assert await asyncio.create_task(acquire_in_task(lock))
    assert await asyncio.create_task(lock.owned()) is False
    for call in (lock.extend(5), lock.reacquire(), lock.release()):
        with pytest.raises(LockLost):
            await asyncio.create_task(call)
    assert key_exists(valkey)
    await asyncio.create_task(lock.release())  # any task may release the current lease
    assert not key_exists(valkey)


async def acquire_in_task(lock: redbolt.asyncio.Lock) -> bool:
    """Acquire the lock for the running task."""
    return await lock.acquire()


def test_cost_per_block_does_not_grow_with_nesting_depth(engine_kind, valkey, clock):
    url = valkey.url

    def calls_for(count: int) -> int:
        with python_calls() as calls, ExitStack() as stack:
            for number in range(count):
                stack.enter_context(redbolt.Lock(url, f"{count}:{number}", max_hold=600, engine=engine_kind))
            # A release takes more calls after a long hold. Make all holds long, even on a fast machine.
            clock(LONG_TURN_NS / 1e9)
        return len(calls)

    assert calls_for(600) < 1.3 * 6 * calls_for(100)
