"""The operations that are cancelled, each with the checks of what it leaves behind."""

from __future__ import annotations

import asyncio
from asyncio import Task
from collections.abc import Callable, Coroutine
from typing import Any, Final

from redbolt.asyncio import ReentrantLock
from tests.support.cancels.trial import AnyLock, Trial
from tests.support.cancels.ways import BOUND, Outcome
from tests.support.clients import raw


async def acquire(trial: Trial) -> None:
    lock = trial.lock()
    outcome = await trial.struck(lock.acquire)
    if outcome.done:
        assert outcome.value is True
        await lock.release()
    assert lock.lease is None
    await trial.witness()


async def acquire_taken(trial: Trial) -> None:
    """Another client holds the lock, and may release it during the call."""
    cell, lock = trial.cell, trial.lock()
    assert not cell.take(trial.name)
    frees = trial.random.random() < 0.5
    freed = asyncio.Event()

    def free() -> None:
        cell.free(trial.name)
        freed.set()

    if frees:
        asyncio.get_running_loop().call_later(trial.random.uniform(0, cell.span), free)
    outcome = await trial.struck(lock.acquire)
    if outcome.done:
        assert frees
        await lock.release()
    assert lock.lease is None
    if frees:
        await freed.wait()
        await trial.witness()
    else:
        assert not lock._wait_queue.waiters
        cell.kept.append(trial.name)


async def acquire_before(trial: Trial) -> None:
    """Another client holds the lock, and more tasks wait behind the cancelled one. They must still get it."""
    cell, lock = trial.cell, trial.lock()
    assert not cell.take(trial.name)

    async def crowd() -> None:
        await trial.in_line(1)
        await trial.waiter(2)
        trial.begin()

    coming: list[Task[None]] = []
    outcome = await trial.struck(lock.acquire, lambda: coming.append(asyncio.create_task(crowd())))
    assert not outcome.done
    assert lock.lease is None
    coming[0].cancel()
    await asyncio.wait(coming)
    if trial.random.random() < 0.5:
        await asyncio.sleep(trial.random.uniform(0, cell.span))
    cell.free(trial.name)
    await trial.served()
    await trial.witness()


async def acquire_behind(trial: Trial) -> None:
    """Another task is ahead in the queue."""
    give_back = await trial.holder()
    await trial.waiter()
    lock = trial.lock()
    outcome = await trial.struck(lock.acquire)
    assert not outcome.done
    give_back()
    await trial.served()
    assert lock.lease is None
    await trial.witness()


async def acquire_handed(trial: Trial) -> None:
    """The call is first in the queue, and the holder releases the lock at about the time of the cancel."""
    give_back = await trial.holder()
    lock = trial.lock()

    async def hand_on() -> None:
        await trial.in_line(1)
        if trial.random.random() < 0.7:
            await trial.waiter(2)
        give_back()
        trial.begin()

    handing: list[Task[None]] = []
    outcome = await trial.struck(lock.acquire, lambda: handing.append(asyncio.create_task(hand_on())))
    if outcome.done:
        assert outcome.value is True
        await lock.release()
    assert lock.lease is None
    handing[0].cancel()
    await asyncio.wait(handing)
    give_back()
    await trial.served()
    await trial.witness()


async def release(trial: Trial) -> None:
    lock = trial.lock()
    assert await lock.acquire()
    outcome = await trial.struck(lock.release)
    if not outcome.done:
        await _again(trial, lock, outcome)
    await trial.witness()
    if lock.lease is not None:
        await lock.release()  # must not release the lock of the next holder
    assert lock.lease is None


async def _again(trial: Trial, lock: AnyLock, outcome: Outcome) -> None:
    """Call release again: always if the first call did not begin, else sometimes."""
    assert not outcome.begun or not lock.held
    if lock.lease is not None and (not outcome.begun or trial.random.random() < 0.5):
        await lock.release()
        assert lock.lease is None


async def release_to_waiter(trial: Trial) -> None:
    """Other tasks of the same loop wait for the lock."""
    lock = trial.lock()
    assert await lock.acquire()
    draw = trial.random
    deaf = {"waiting": "polling", "sleep": 60.0} if draw.random() < 0.3 else {}  # no notifications
    for place in range(1, draw.randint(2, 3)):
        await trial.waiter(place, **deaf)
    if trial.cell.lock_type == "RedLock" and not deaf and draw.random() < 0.3:
        trial.cell.forget(trial.name)
    outcome = await trial.struck(lock.release)
    if not outcome.done:
        await _again(trial, lock, outcome)
    await trial.served()
    await trial.witness()
    if lock.lease is not None:
        await lock.release()


async def extend(trial: Trial) -> None:
    lengths = [(20.0, False), (20.0, True), (1.0, True), (0.5, False)]
    await _lengthen(trial, lambda lock: lock.extend(*trial.random.choice(lengths)))


async def reacquire(trial: Trial) -> None:
    await _lengthen(trial, lambda lock: lock.reacquire())


async def _lengthen(trial: Trial, verb: Callable[[AnyLock], Coroutine[Any, Any, bool]]) -> None:
    cell, lock = trial.cell, trial.lock()
    assert await lock.acquire()
    outcome = await trial.struck(lambda: verb(lock))
    assert outcome.value is (True if outcome.done else None)
    for _ in range(2):
        cell.is_no_longer(lock)
        await asyncio.sleep(0 if cell.path == "direct" else cell.span / 2)
    cell.is_no_longer(lock)
    assert lock.held
    if trial.random.random() < 0.5:
        assert await verb(lock) is True
        cell.is_no_longer(lock)
    await lock.release()
    await trial.witness()


async def locked(trial: Trial) -> None:
    cell, lock = trial.cell, trial.lock()
    taken = trial.random.random() < 0.5
    if taken:
        assert not cell.take(trial.name)
    outcome = await trial.struck(lock.locked)
    assert outcome.value is (taken if outcome.done else None)
    assert await lock.locked() is taken
    if taken:
        cell.kept.append(trial.name)
    else:
        await trial.witness()


async def owned(trial: Trial) -> None:
    lock = trial.lock()
    assert await lock.acquire()
    outcome = await trial.struck(lock.owned)
    assert outcome.value is (True if outcome.done else None)
    assert await lock.owned() is True
    await lock.release()
    await trial.witness()


async def with_block(trial: Trial) -> None:
    lock = trial.lock()

    async def block() -> None:
        async with lock:
            assert lock.held
            for _ in range(trial.random.randint(0, 3)):
                await asyncio.sleep(0)

    await trial.struck(block)
    await trial.witness()


async def guard(trial: Trial) -> None:
    lock = trial.lock()

    async def block() -> None:
        async with lock.guard() as lease:
            assert lease.held
            for _ in range(trial.random.randint(0, 3)):
                await asyncio.sleep(0)

    await trial.struck(block)
    await trial.witness()


async def lost_wait(trial: Trial) -> None:
    lock = trial.lock()
    assert await lock.acquire()
    other = asyncio.create_task(lock.lost.wait(BOUND))
    lost = lock.lost
    outcome = await trial.struck(lost.wait)
    assert not outcome.done
    assert lock.held
    assert not other.done()
    await lock.release()
    assert await other is False
    await trial.witness()


async def locker_acquire(trial: Trial) -> None:
    locker = trial.cell.locker()
    outcome = await trial.struck(lambda: locker.acquire(trial.name, 10))
    if outcome.done:
        assert await locker.release(trial.name, outcome.value) is True
    await trial.witness()


async def locker_acquire_taken(trial: Trial) -> None:
    cell = trial.cell
    locker = cell.locker()
    assert not cell.take(trial.name)
    pause = cell.span / 4
    outcome = await trial.struck(lambda: locker.acquire(trial.name, 10, retry_times=4, retry_delay=pause))
    assert outcome.value is None
    cell.kept.append(trial.name)


async def locker_release(trial: Trial) -> None:
    locker = trial.cell.locker()
    token = await locker.acquire(trial.name, 10)
    assert token is not None
    outcome = await trial.struck(lambda: locker.release(trial.name, token))
    assert outcome.value is (True if outcome.done else None)
    if not outcome.done and (not outcome.begun or trial.random.random() < 0.5):
        assert await locker.release(trial.name, token) in (True, False)
    await trial.witness()
    assert await locker.release(trial.name, token) is False


async def locker_extend(trial: Trial) -> None:
    locker = trial.cell.locker()
    token = await locker.acquire(trial.name, 10)
    assert token is not None
    outcome = await trial.struck(lambda: locker.extend(trial.name, token, 20))
    assert outcome.value is (True if outcome.done else None)
    assert await locker.extend(trial.name, token, 20) is True
    assert await locker.release(trial.name, token) is True
    await trial.witness()


async def again(trial: Trial) -> None:
    """Acquire a lock that the task already holds."""
    lock = trial.lock()
    assert isinstance(lock, ReentrantLock)
    assert await lock.acquire()
    outcome = await trial.struck(lock.acquire)
    assert lock.hold_count == 1 + outcome.done
    trial.cell.is_no_longer(lock)
    for _ in range(lock.hold_count):
        assert lock.held
        await lock.release()
    assert lock.lease is None
    await trial.witness()


async def release_once(trial: Trial) -> None:
    """Release a lock once that was acquired twice."""
    lock = trial.lock()
    assert isinstance(lock, ReentrantLock)
    assert await lock.acquire()
    assert await lock.acquire()
    outcome = await trial.struck(lock.release)
    assert lock.hold_count == (1 if outcome.begun else 2)
    trial.cell.is_no_longer(lock)
    for _ in range(lock.hold_count):
        await lock.release()
    assert lock.lease is None
    await trial.witness()


async def transaction(trial: Trial) -> None:
    """All of it is written or nothing."""
    lock, keys = trial.lock(), [f"data:{trial.name}:{letter}" for letter in "ab"]

    async def block() -> None:
        async with lock.transaction(keys) as tx:
            for _ in range(trial.random.randint(0, 2)):
                await asyncio.sleep(0)
            for key in keys:
                tx[key] = (tx[key] or b"") + b"x"

    outcome = await trial.struck(block)
    await trial.witness()
    values = raw(trial.cell.servers[0], "MGET", *keys)
    assert values == [b"x", b"x"] or (values == [None, None] and not outcome.done), values


async def transaction_between(trial: Trial) -> None:
    """Other transactions of the same loop are ahead of the cancelled one and behind it."""
    key, go = f"data:{trial.name}", asyncio.Event()
    inside = asyncio.Event()

    async def add(waits: bool = False) -> None:
        async with trial.lock().transaction(key) as tx:
            if waits:
                inside.set()
                await go.wait()
            if trial.random.random() < 0.3:
                await asyncio.sleep(0)
            tx[key] = int(tx[key] or 0) + 1

    async def others() -> None:
        for _ in range(3):
            trial.others.append(asyncio.create_task(add()))
            await asyncio.sleep(0)
        if trial.random.random() < 0.5:
            trial.begin()
            go.set()
        else:
            go.set()
            trial.begin()

    trial.others.append(asyncio.create_task(add(True)))
    await inside.wait()
    coming: list[Task[None]] = []
    outcome = await trial.struck(add, lambda: coming.append(asyncio.create_task(others())))
    await asyncio.wait(coming)
    await trial.served()
    await trial.witness()
    count = int(raw(trial.cell.servers[0], "GET", key))
    assert count == 5 or (count == 4 and not outcome.done), count


Operation = Callable[[Trial], Coroutine[Any, Any, None]]
_ALL: dict[str, Operation] = {
    "acquire": acquire,
    "acquire, taken": acquire_taken,
    "acquire, before others": acquire_before,
    "acquire, behind others": acquire_behind,
    "acquire, handed on": acquire_handed,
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
    "acquire, before others": acquire_before,
    "acquire, handed on": acquire_handed,
    "acquire again": again,
    "release": release,
    "release once of twice": release_once,
    "release, others wait": release_to_waiter,
    "extend": extend,
}
OPERATIONS: dict[str, dict[str, Operation]] = {
    "Lock": {**_ALL, **_TRANSACTIONS},
    "RedLock": _ALL,
    "ReentrantLock": {**_REENTRANT, **_TRANSACTIONS},
}
NO_OWNER_OUTSIDE: Final = ("async with", "guard")  # these run in the trial's own task

ENDLESS: Final = (
    "acquire, taken", "acquire, before others", "acquire, behind others", "lost.wait",
    "Locker.acquire, taken",
)  # fmt: skip


def cells() -> list[tuple[str, str]]:
    """All pairs of a kind of lock and an operation."""
    return [(lock_type, operation) for lock_type, several in OPERATIONS.items() for operation in several]
