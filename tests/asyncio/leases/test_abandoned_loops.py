"""A task whose event loop is closed or dropped is destroyed, and its leases are not renewed any more."""

import asyncio
import gc
import weakref
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

import redbolt.asyncio
from tests.support.clients import SLACK, eventually, raw
from tests.support.event_loops import new_loop
from tests.support.proxy import FaultProxy

pytestmark = pytest.mark.usefixtures("manual_gc")

LEASE = 30


async def in_a_guard(lock, stay):
    async with lock.guard():
        await stay()


async def in_a_block(lock, stay):
    async with lock:
        await stay()


async def in_a_guard_after_acquire(lock, stay):
    await lock.acquire()
    await in_a_guard(lock, stay)


async def on_an_exit_stack(lock, stay):
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(lock)
        await stack.enter_async_context(lock.guard())
        await stay()


async def in_a_context_manager(lock, stay):
    @asynccontextmanager
    async def locked():
        async with lock:
            yield

    async with locked():
        await stay()


async def in_a_multi_lock(lock, stay):
    await in_a_block(redbolt.asyncio.MultiLock(lock), stay)


class Holder:
    """A task that holds a lock and then awaits ``wait()``, in a loop that does not run any more."""

    def __init__(self, lock, hold, wait, loop_kind="asyncio"):
        self.lock = lock  # the program keeps it
        self.loop = new_loop(loop_kind)
        self.loop.run_until_complete(self._start(hold, wait))
        assert self.is_renewed()

    async def _start(self, hold, wait):
        inside = asyncio.Event()

        async def stay():
            self.lease = self.lock.lease
            inside.set()
            await wait()

        self.task = weakref.ref(asyncio.create_task(hold(self.lock, stay)))
        await inside.wait()
        for _ in range(3):  # so that the watcher of a guard has begun to wait
            await asyncio.sleep(0)

    def is_renewed(self):
        return self.lease.held and not self.lease._abandoned

    def assert_gone(self):
        gc.collect()
        gc.collect()  # for what the finalizers of the first pass have let go
        assert self.task() is None
        assert not self.is_renewed()


@pytest.fixture
def make(valkey, engine_kind):
    def make(name="name", url=valkey.url, lock_type=redbolt.asyncio.Lock):
        return lock_type(url, name, LEASE, renew=True, engine=engine_kind, node_timeout=5 * SLACK)

    return make


def sleep():
    return asyncio.sleep(3600)


@pytest.mark.parametrize("hold", [in_a_guard, in_a_guard_after_acquire, on_an_exit_stack])
def test_a_guard_in_a_closed_loop_that_the_program_keeps(make, hold, loop_kind):
    holder = Holder(make(), hold, sleep, loop_kind)
    holder.loop.close()
    holder.assert_gone()


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("hold", [in_a_guard, on_an_exit_stack])
def test_a_guard_in_a_dropped_loop(make, hold):
    holder = Holder(make(lock_type=redbolt.asyncio.ReentrantLock), hold, sleep)
    del holder.loop
    holder.assert_gone()


@pytest.mark.parametrize(
    "hold", [in_a_block, in_a_guard, on_an_exit_stack, in_a_context_manager, in_a_multi_lock]
)
def test_a_holder_that_is_collected_while_another_task_runs(make, hold, monkeypatch):
    ignored = []
    monkeypatch.setattr("sys.unraisablehook", lambda report: ignored.append(repr(report.exc_value)))
    holder = Holder(make(), hold, sleep)

    async def collect():
        holder.loop.close()
        holder.assert_gone()

    asyncio.run(collect())
    assert not ignored
    assert not holder.lock._open_blocks


def test_a_generator_that_is_closed_releases_although_its_first_task_is_gone(make, valkey):
    async def holding(lock):
        async with lock:
            yield

    async def begin(generator):
        await anext(generator)

    async def close_in_another_task():
        generator = holding(make())
        await asyncio.create_task(begin(generator))
        await asyncio.sleep(0)  # the loop lets go of that task
        assert raw(valkey, "EXISTS", "name")
        await generator.aclose()

    asyncio.run(close_in_another_task())
    assert not raw(valkey, "EXISTS", "name")


def test_the_key_of_a_destroyed_task_is_left_to_expire(make, valkey, clock):
    holder = Holder(make(), in_a_guard, sleep)
    witness = redbolt.Lock(valkey.url, "witness", LEASE, renew=True, engine=holder.lock._lock_engine.kind)
    holder.loop.close()
    holder.assert_gone()

    with witness:
        for key in ("name", "witness"):
            raw(valkey, "PEXPIRE", key, 20_000)
        clock(LEASE / 2)
        eventually(lambda: raw(valkey, "PTTL", "witness") > 20_000)
        assert raw(valkey, "PTTL", "name") <= 20_000


def test_a_holder_that_waits_for_the_loss(make):
    lock = make()
    holder = Holder(lock, in_a_block, lambda: lock.lost.wait())
    holder.loop.close()
    holder.assert_gone()


def test_a_holder_that_waits_for_another_lock(make, valkey, loop_kind):
    raw(valkey, "SET", "other", "somebody")
    other = make("other")
    holder = Holder(make(), in_a_block, other.acquire, loop_kind)

    async def until_it_waits():
        while not other._wait_queue.waiters:
            await asyncio.sleep(0.001)

    holder.loop.run_until_complete(asyncio.wait_for(until_it_waits(), 5 * SLACK))
    holder.loop.close()
    holder.assert_gone()


def test_a_holder_that_waits_for_a_reply(make, valkey):
    with FaultProxy(valkey) as proxy:
        proxy.hold()
        holder = Holder(make(), in_a_block, make("other", proxy.url).locked)
        holder.loop.close()
        holder.assert_gone()


def test_a_guard_keeps_its_task_while_the_loop_is_open(make):
    holder = Holder(make(), in_a_guard, asyncio.Future)
    gc.collect()
    assert holder.task() is not None
    assert holder.is_renewed()

    holder.loop.close()
    holder.assert_gone()
