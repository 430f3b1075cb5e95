"""The operations to cancel, each with checks of the state after the cancellation."""

from __future__ import annotations

import asyncio
from asyncio import Task
from collections.abc import Callable, Coroutine
from typing import Any, Final

from redbolt.asyncio import ReentrantLock
from tests.support.cancels.modes import STEP_TIMEOUT, Outcome
from tests.support.cancels.run import AnyLock, CancelRun
from tests.support.clients import raw


async def acquire(run: CancelRun) -> None:
    lock = run.lock()
    outcome = await run.run_and_cancel(lock.acquire)
    if outcome.done:
        assert outcome.value is True
        await lock.release()
    assert lock.lease is None
    await run.assert_lock_is_free()


async def acquire_taken(run: CancelRun) -> None:
    """Another client holds the lock, and may release it during the call."""
    case, lock = run.case, run.lock()
    assert not case.take(run.name)
    frees = run.random.random() < 0.5
    freed = asyncio.Event()

    def free() -> None:
        case.free(run.name)
        freed.set()

    if frees:
        asyncio.get_running_loop().call_later(run.random.uniform(0, case.call_duration), free)
    outcome = await run.run_and_cancel(lock.acquire)
    if outcome.done:
        assert frees
        await lock.release()
    assert lock.lease is None
    if frees:
        await freed.wait()
        await run.assert_lock_is_free()
    else:
        assert not lock._wait_queue.waiters
        case.foreign_locks.append(run.name)


async def acquire_ahead_of_others(run: CancelRun) -> None:
    """Another client holds the lock. The tasks queued behind the cancelled task must still acquire it."""
    case, lock = run.case, run.lock()
    assert not case.take(run.name)

    async def add_waiter() -> None:
        await run.wait_until_queued(1)
        await run.waiter(2)
        run.begin()

    starters: list[Task[None]] = []
    outcome = await run.run_and_cancel(
        lock.acquire, lambda: starters.append(asyncio.create_task(add_waiter()))
    )
    assert not outcome.done
    assert lock.lease is None
    starters[0].cancel()
    await asyncio.wait(starters)
    if run.random.random() < 0.5:
        await asyncio.sleep(run.random.uniform(0, case.call_duration))
    case.free(run.name)
    await run.wait_for_others()
    await run.assert_lock_is_free()


async def acquire_behind_others(run: CancelRun) -> None:
    """Another task is ahead in the queue."""
    release_holder = await run.holder()
    await run.waiter()
    lock = run.lock()
    outcome = await run.run_and_cancel(lock.acquire)
    assert not outcome.done
    release_holder()
    await run.wait_for_others()
    assert lock.lease is None
    await run.assert_lock_is_free()


async def acquire_during_hand_off(run: CancelRun) -> None:
    """The call is first in the queue, and the holder releases the lock at about the time of the cancel."""
    release_holder = await run.holder()
    lock = run.lock()

    async def hand_off() -> None:
        await run.wait_until_queued(1)
        if run.random.random() < 0.7:
            await run.waiter(2)
        release_holder()
        run.begin()

    handing: list[Task[None]] = []
    outcome = await run.run_and_cancel(lock.acquire, lambda: handing.append(asyncio.create_task(hand_off())))
    if outcome.done:
        assert outcome.value is True
        await lock.release()
    assert lock.lease is None
    handing[0].cancel()
    await asyncio.wait(handing)
    release_holder()
    await run.wait_for_others()
    await run.assert_lock_is_free()


async def release(run: CancelRun) -> None:
    lock = run.lock()
    assert await lock.acquire()
    outcome = await run.run_and_cancel(lock.release)
    if not outcome.done:
        await _retry_release(run, lock, outcome)
    await run.assert_lock_is_free()
    if lock.lease is not None:
        await lock.release()  # must not release the lock of the next holder
    assert lock.lease is None


async def _retry_release(run: CancelRun, lock: AnyLock, outcome: Outcome) -> None:
    """Call release again: always if the first call did not begin, else sometimes."""
    assert not outcome.begun or not lock.held
    if lock.lease is not None and (not outcome.begun or run.random.random() < 0.5):
        await lock.release()
        assert lock.lease is None


async def release_to_waiter(run: CancelRun) -> None:
    """Other tasks of the same loop wait for the lock."""
    lock = run.lock()
    assert await lock.acquire()
    rng = run.random
    polling = {"waiting": "polling", "sleep": 60.0} if rng.random() < 0.3 else {}  # no notifications
    for position in range(1, rng.randint(2, 3)):
        await run.waiter(position, **polling)
    if run.case.lock_type == "RedLock" and not polling and rng.random() < 0.3:
        run.case.delete_on_one_server(run.name)
    outcome = await run.run_and_cancel(lock.release)
    if not outcome.done:
        await _retry_release(run, lock, outcome)
    await run.wait_for_others()
    await run.assert_lock_is_free()
    if lock.lease is not None:
        await lock.release()


async def extend(run: CancelRun) -> None:
    lengths = [(20.0, False), (20.0, True), (1.0, True), (0.5, False)]
    await _cancel_extension(run, lambda lock: lock.extend(*run.random.choice(lengths)))


async def reacquire(run: CancelRun) -> None:
    await _cancel_extension(run, lambda lock: lock.reacquire())


async def _cancel_extension(
    run: CancelRun, extend_call: Callable[[AnyLock], Coroutine[Any, Any, bool]]
) -> None:
    case, lock = run.case, run.lock()
    assert await lock.acquire()
    outcome = await run.run_and_cancel(lambda: extend_call(lock))
    assert outcome.value is (True if outcome.done else None)
    for _ in range(2):
        case.assert_validity_within_ttl(lock)
        await asyncio.sleep(0 if case.path == "direct" else case.call_duration / 2)
    case.assert_validity_within_ttl(lock)
    assert lock.held, "the lease has ended; a shortened one lasts only a second"
    if run.random.random() < 0.5:
        assert await extend_call(lock) is True
        case.assert_validity_within_ttl(lock)
    await lock.release()
    await run.assert_lock_is_free()


async def locked(run: CancelRun) -> None:
    case, lock = run.case, run.lock()
    taken = run.random.random() < 0.5
    if taken:
        assert not case.take(run.name)
    outcome = await run.run_and_cancel(lock.locked)
    assert outcome.value is (taken if outcome.done else None)
    assert await lock.locked() is taken
    if taken:
        case.foreign_locks.append(run.name)
    else:
        await run.assert_lock_is_free()


async def owned(run: CancelRun) -> None:
    lock = run.lock()
    assert await lock.acquire()
    outcome = await run.run_and_cancel(lock.owned)
    assert outcome.value is (True if outcome.done else None)
    assert await lock.owned() is True
    await lock.release()
    await run.assert_lock_is_free()


async def with_block(run: CancelRun) -> None:
    lock = run.lock()

    async def block() -> None:
        async with lock:
            assert lock.held
            for _ in range(run.random.randint(0, 3)):
                await asyncio.sleep(0)

    await run.run_and_cancel(block)
    await run.assert_lock_is_free()


async def guard(run: CancelRun) -> None:
    lock = run.lock()

    async def block() -> None:
        async with lock.guard() as lease:
            assert lease.held
            for _ in range(run.random.randint(0, 3)):
                await asyncio.sleep(0)

    await run.run_and_cancel(block)
    await run.assert_lock_is_free()


async def lost_wait(run: CancelRun) -> None:
    lock = run.lock()
    assert await lock.acquire()
    other = asyncio.create_task(lock.lost.wait(STEP_TIMEOUT))
    lost = lock.lost
    outcome = await run.run_and_cancel(lost.wait)
    assert not outcome.done
    assert lock.held
    assert not other.done()
    await lock.release()
    assert await other is False
    await run.assert_lock_is_free()


async def locker_acquire(run: CancelRun) -> None:
    locker = run.case.locker()
    outcome = await run.run_and_cancel(lambda: locker.acquire(run.name, 10))
    if outcome.done:
        assert await locker.release(run.name, outcome.value) is True
    await run.assert_lock_is_free()


async def locker_acquire_taken(run: CancelRun) -> None:
    case = run.case
    locker = case.locker()
    assert not case.take(run.name)
    backoff = case.call_duration / 4
    outcome = await run.run_and_cancel(
        lambda: locker.acquire(run.name, 10, retry_times=4, retry_delay=backoff)
    )
    assert outcome.value is None
    case.foreign_locks.append(run.name)


async def locker_release(run: CancelRun) -> None:
    locker = run.case.locker()
    token = await locker.acquire(run.name, 10)
    assert token is not None
    outcome = await run.run_and_cancel(lambda: locker.release(run.name, token))
    assert outcome.value is (True if outcome.done else None)
    if not outcome.done and (not outcome.begun or run.random.random() < 0.5):
        assert await locker.release(run.name, token) in (True, False)
    await run.assert_lock_is_free()
    assert await locker.release(run.name, token) is False


async def locker_extend(run: CancelRun) -> None:
    locker = run.case.locker()
    token = await locker.acquire(run.name, 10)
    assert token is not None
    outcome = await run.run_and_cancel(lambda: locker.extend(run.name, token, 20))
    assert outcome.value is (True if outcome.done else None)
    assert await locker.extend(run.name, token, 20) is True
    assert await locker.release(run.name, token) is True
    await run.assert_lock_is_free()


async def reenter(run: CancelRun) -> None:
    """Acquire a lock that the task already holds."""
    lock = run.lock()
    assert isinstance(lock, ReentrantLock)
    assert await lock.acquire()
    outcome = await run.run_and_cancel(lock.acquire)
    assert lock.hold_count == 1 + outcome.done
    run.case.assert_validity_within_ttl(lock)
    for _ in range(lock.hold_count):
        assert lock.held
        await lock.release()
    assert lock.lease is None
    await run.assert_lock_is_free()


async def release_once(run: CancelRun) -> None:
    """Cancel the first release of a lock that was acquired twice."""
    lock = run.lock()
    assert isinstance(lock, ReentrantLock)
    assert await lock.acquire()
    assert await lock.acquire()
    outcome = await run.run_and_cancel(lock.release)
    assert lock.hold_count == (1 if outcome.begun else 2)
    run.case.assert_validity_within_ttl(lock)
    for _ in range(lock.hold_count):
        await lock.release()
    assert lock.lease is None
    await run.assert_lock_is_free()


async def transaction(run: CancelRun) -> None:
    """A cancelled transaction writes all of its keys or none."""
    lock, keys = run.lock(), [f"data:{run.name}:{letter}" for letter in "ab"]

    async def block() -> None:
        async with lock.transaction(keys) as tx:
            for _ in range(run.random.randint(0, 2)):
                await asyncio.sleep(0)
            for key in keys:
                tx[key] = (tx[key] or b"") + b"x"

    outcome = await run.run_and_cancel(block)
    await run.assert_lock_is_free()
    values = raw(run.case.servers[0], "MGET", *keys)
    assert values == [b"x", b"x"] or (values == [None, None] and not outcome.done), values


async def transaction_between(run: CancelRun) -> None:
    """Other transactions of the same loop are ahead of the cancelled one and behind it."""
    key, go = f"data:{run.name}", asyncio.Event()
    inside = asyncio.Event()

    async def add(waits: bool = False) -> None:
        async with run.lock().transaction(key) as tx:
            if waits:
                inside.set()
                await go.wait()
            if run.random.random() < 0.3:
                await asyncio.sleep(0)
            tx[key] = int(tx[key] or 0) + 1

    async def others() -> None:
        for _ in range(3):
            run.others.append(asyncio.create_task(add()))
            await asyncio.sleep(0)
        if run.random.random() < 0.5:
            run.begin()
            go.set()
        else:
            go.set()
            run.begin()

    run.others.append(asyncio.create_task(add(True)))
    await inside.wait()
    starters: list[Task[None]] = []
    outcome = await run.run_and_cancel(add, lambda: starters.append(asyncio.create_task(others())))
    await asyncio.wait(starters)
    await run.wait_for_others()
    await run.assert_lock_is_free()
    count = int(raw(run.case.servers[0], "GET", key))
    assert count == 5 or (count == 4 and not outcome.done), count


Operation = Callable[[CancelRun], Coroutine[Any, Any, None]]
_COMMON: dict[str, Operation] = {
    "acquire": acquire,
    "acquire, taken": acquire_taken,
    "acquire, before others": acquire_ahead_of_others,
    "acquire, behind others": acquire_behind_others,
    "acquire, handed on": acquire_during_hand_off,
    "release": release,
    "release, others wait": release_to_waiter,
    "extend": extend,
    "reacquire": reacquire,
    "locked": locked,
    "owned": owned,
    "async with": with_block,
    "guard": guard,
    "lost.wait": lost_wait,
    "Locker.acquire": locker_acquire,
    "Locker.acquire, taken": locker_acquire_taken,
    "Locker.release": locker_release,
    "Locker.extend": locker_extend,
}
_TRANSACTIONS: dict[str, Operation] = {
    "transaction": transaction,
    "transaction, between others": transaction_between,
}
_REENTRANT: dict[str, Operation] = {
    "acquire": acquire,
    "acquire, taken": acquire_taken,
    "acquire, before others": acquire_ahead_of_others,
    "acquire, handed on": acquire_during_hand_off,
    "acquire again": reenter,
    "release": release,
    "release once of twice": release_once,
    "release, others wait": release_to_waiter,
    "extend": extend,
}
OPERATIONS: dict[str, dict[str, Operation]] = {
    "Lock": {**_COMMON, **_TRANSACTIONS},
    "RedLock": _COMMON,
    "ReentrantLock": {**_REENTRANT, **_TRANSACTIONS},
}
SAME_TASK_OPERATIONS: Final = ("async with", "guard")  # not cancelled by the modes that may start a new task

BLOCKING_OPERATIONS: Final = (
    "acquire, taken", "acquire, before others", "acquire, behind others", "lost.wait",
    "Locker.acquire, taken",
)  # fmt: skip


def cancel_cases() -> list[tuple[str, str]]:
    """All pairs of a kind of lock and an operation."""
    return [
        (lock_type, operation) for lock_type, operations in OPERATIONS.items() for operation in operations
    ]
