"""Who holds a lock that an asynchronous generator has acquired, and for how long."""

import asyncio
import functools
import gc
import weakref
from contextlib import asynccontextmanager

import pytest

import redbolt.asyncio
from redbolt import LockError, LockLost
from redbolt._locks.holders import generators
from tests.support.clients import raw

pytestmark = pytest.mark.usefixtures("forced_engine")
each_type = pytest.mark.parametrize("kind", [redbolt.asyncio.Lock, redbolt.asyncio.ReentrantLock])


def in_loop(test):
    @functools.wraps(test)
    def run(**parameters):
        asyncio.run(asyncio.wait_for(test(**parameters), 20))

    return run


async def step(generator):
    """Run the generator's next step in a new task, and wait until that task's callbacks have run."""
    return await asyncio.ensure_future(anext(generator, None))


async def until(condition):
    while not condition():
        await asyncio.sleep(0.001)


async def stream(lock):
    """Yield whether the lock is held, until the generator is closed."""
    acquired = await lock.acquire(blocking=False)
    try:
        while True:
            yield lock.held
    finally:
        if acquired:
            await lock.release()


async def without_release(lock):
    await lock.acquire()
    yield lock.lease
    yield lock.lease


@each_type
@in_loop
async def test_task_that_runs_a_later_step_does_not_gain_the_lock(valkey, kind):
    lock = kind(valkey.url, "chat")
    chunks = stream(lock)
    assert await step(chunks)

    assert await anext(chunks)
    assert not lock.held
    assert not await lock.acquire(blocking=False)
    await chunks.aclose()
    assert not raw(valkey, "EXISTS", "chat")


@each_type
@in_loop
async def test_two_generators_are_separate_holders_even_inside_a_merging_generator(valkey, kind):
    lock = kind(valkey.url, "chat")
    first, second = stream(lock), stream(lock)

    async def merged():
        for chunks in (first, second, first, second):
            yield await anext(chunks)
        yield lock.held

    both = merged()
    assert [await step(both) for _ in range(5)] == [True, False, True, False, False]
    for chunks in (both, first, second):
        await chunks.aclose()


@each_type
@in_loop
async def test_task_that_enters_a_context_manager_is_the_holder(valkey, kind):
    lock = kind(valkey.url, "chat")

    @asynccontextmanager
    async def locked():
        async with lock:
            yield

    async with locked():
        assert lock.held
        assert await lock.extend(10)


@each_type
@in_loop
async def test_task_started_by_a_generator_does_not_hold_its_lock(valkey, kind):
    lock = kind(valkey.url, "chat")

    async def is_holder():
        return lock.held

    async def chunks():
        async with lock:
            yield True
            yield await asyncio.Task(is_holder(), loop=asyncio.get_running_loop(), eager_start=True)

    generator = chunks()
    assert [await step(generator) for _ in range(3)] == [True, False, None]


@in_loop
async def test_generator_that_has_released_does_not_reenter_for_its_first_task(valkey):
    lock = redbolt.asyncio.ReentrantLock(valkey.url, "chat")

    async def chunks():
        async with lock:
            yield True
        yield True
        yield await lock.acquire(blocking=False)

    generator = chunks()
    await anext(generator)
    await anext(generator)
    async with lock:
        assert await step(generator) is False
    await generator.aclose()


@in_loop
async def test_generator_that_would_wait_for_its_own_lock_gets_an_error(valkey):
    async def chunks():
        async with redbolt.asyncio.Lock(valkey.url, "chat"):
            yield True
            await redbolt.asyncio.Lock(valkey.url, "chat").acquire()

    generator = chunks()
    await step(generator)
    with pytest.raises(LockError, match="wait for itself"):
        await step(generator)


@each_type
@in_loop
async def test_break_out_of_a_generator_releases_a_reused_lock(valkey, kind):
    lock = kind(valkey.url, "chat")
    async for _ in stream(lock):
        break
    await until(lambda: not lock.held)
    await until(lambda: not raw(valkey, "EXISTS", "chat"))


@each_type
@pytest.mark.parametrize("end", ["dropped", "exhausted"])
@in_loop
async def test_renewal_stops_when_a_generator_ends_without_a_release(valkey, kind, end, caplog):
    lock = kind(valkey.url, "chat")
    generator = without_release(lock)
    lease = await step(generator)
    await step(generator)
    assert not lease._abandoned

    if end == "exhausted":
        await step(generator)
    else:
        del generator
        gc.collect()
    await until(lambda: lease._abandoned)
    assert "no longer renewed" in caplog.text


@in_loop
async def test_task_keeps_the_lock_that_a_finished_generator_has_acquired_in_it(valkey):
    lock = redbolt.asyncio.Lock(valkey.url, "chat")
    leases = [lease async for lease in without_release(lock)]
    assert not leases[0]._abandoned
    await lock.release()


@in_loop
async def test_end_of_a_task_stops_the_renewal_of_its_own_lock_but_not_of_the_generators(valkey):
    own, of_generator = (redbolt.asyncio.Lock(valkey.url, name) for name in ("own", "chat"))
    generator = without_release(of_generator)

    async def request():
        await own.acquire()
        return own.lease, await anext(generator)

    leases = await asyncio.create_task(request())
    await until(lambda: leases[0]._abandoned)
    assert not leases[1]._abandoned
    await generator.aclose()


@in_loop
async def test_generator_keeps_a_lease_that_it_adopts(valkey):
    lock = redbolt.asyncio.Lock(valkey.url, "chat")
    await lock.acquire()

    async def chunks(lease):
        lock.adopt(lease)
        yield True
        yield not lease._abandoned
        await lock.release()

    generator = chunks(lock.lease.hand_over())
    assert [await step(generator) for _ in range(3)] == [True, True, None]
    assert not raw(valkey, "EXISTS", "chat")


@in_loop
async def test_writer_keeps_a_read_lock_and_a_multi_lock_that_it_takes_in_later_steps(valkey):
    lock = redbolt.asyncio.ReadWriteLock(valkey.url, "chat")
    others = [redbolt.asyncio.Lock(valkey.url, name) for name in ("a", "z")]
    both = redbolt.asyncio.MultiLock(lock.write, *others)

    async def chunks():
        for each in (lock.write, both, lock.read):
            yield await each.acquire(blocking=False)
        yield not any(each.lease._abandoned for each in (lock.write, lock.read, *others))
        for each in (lock.read, both, lock.write):
            await each.release()

    generator = chunks()
    assert [await step(generator) for _ in range(5)] == [True] * 4 + [None]
    assert not raw(valkey, "EXISTS", "chat", "a", "z")


@in_loop
async def test_guard_cancels_the_next_step_after_a_loss_between_two_steps(valkey, clock):
    lock = redbolt.asyncio.Lock(valkey.url, "chat", timeout=100)

    async def chunks():
        async with lock.guard():
            yield lock.lost
            await asyncio.Event().wait()

    generator = chunks()
    lost = await step(generator)
    clock(101)
    assert await lost.wait()
    await until(lambda: all(task.get_name() != "redbolt-guard" for task in asyncio.all_tasks()))
    with pytest.raises(LockLost):
        await step(generator)


@in_loop
async def test_generator_that_left_its_block_cannot_reenter_its_first_tasks_lock(valkey):
    lock = redbolt.asyncio.ReentrantLock(valkey.url, "chat")

    async def chunks():
        async with lock:
            yield True
        yield True
        yield await lock.acquire(blocking=False)

    generator = chunks()
    await anext(generator)
    async with lock:
        await anext(generator)
        assert await step(generator) is False
    await generator.aclose()


@in_loop
async def test_generator_keeps_its_reentrant_hold_after_its_task_releases(valkey):
    lock = redbolt.asyncio.ReentrantLock(valkey.url, "chat")
    chunks = stream(lock)
    async with lock:
        await anext(chunks)

    assert await step(chunks)
    await asyncio.ensure_future(chunks.aclose())
    assert not raw(valkey, "EXISTS", "chat")


@in_loop
async def test_generator_still_holds_its_lock_after_a_nested_block_in_a_later_step(valkey):
    lock = redbolt.asyncio.ReentrantLock(valkey.url, "chat")

    async def chunks():
        yield await lock.acquire()
        async with lock:
            yield True
        yield lock.held
        await lock.release()

    generator = chunks()
    assert [await step(generator) for _ in range(4)] == [True, True, True, None]


@pytest.mark.parametrize("options", [{}, {"thread_local": False}])
@in_loop
async def test_generator_waits_for_a_lock_that_it_has_passed_to_a_worker(valkey, options):
    lock = redbolt.asyncio.Lock(valkey.url, "chat", **options)

    async def locks():
        while await lock.acquire():
            yield lock

    async def work(generator):
        await (await anext(generator)).release()

    generator = locks()
    await (step(generator) if options else anext(generator))
    worker = asyncio.create_task(work(generator))
    await until(lambda: lock._wait_queue.waiters or worker.done())
    await lock.release()
    await worker
    await generator.aclose()


@in_loop
async def test_lock_neither_changes_a_generators_locals_nor_keeps_them_alive(valkey):
    lock = redbolt.asyncio.Lock(valkey.url, "chat")

    async def chunks():
        event = asyncio.Event()
        reference = weakref.ref(event)
        async with lock:
            del event
            yield reference() is None
            yield sorted(locals())

    generator = chunks()
    assert [await step(generator) for _ in range(3)] == [True, ["lock", "reference"], None]
    assert not generators.holds_by_lease


@in_loop
async def test_renewal_stops_although_the_exception_of_the_generator_is_kept(valkey):
    lock, leases = redbolt.asyncio.Lock(valkey.url, "chat"), []

    async def chunks():
        yield await lock.acquire()
        leases.append(lock.lease)
        raise KeyError

    generator = chunks()
    await step(generator)
    [error] = await asyncio.gather(step(generator), return_exceptions=True)
    await until(lambda: leases[0]._abandoned)
    assert isinstance(error, KeyError)


@in_loop
async def test_external_cancellation_of_a_later_step_takes_precedence_over_lock_lost(valkey, clock):
    lock = redbolt.asyncio.Lock(valkey.url, "chat", timeout=100)

    async def chunks():
        async with lock.guard():
            yield True
            try:
                asyncio.current_task().cancel()
                await asyncio.Event().wait()
            finally:
                clock(101)
                await asyncio.Event().wait()

    generator = chunks()
    await step(generator)
    task = asyncio.ensure_future(anext(generator))
    await asyncio.wait([task])
    assert task.cancelled()


@in_loop
async def test_renewal_stops_when_a_generator_ends_and_drops_its_lock_object(valkey):
    async def chunks():
        lock = redbolt.asyncio.Lock(valkey.url, "chat")
        await lock.acquire()
        yield lock.lease

    [lease] = [lease async for lease in chunks()]
    await until(lambda: lease._abandoned)
