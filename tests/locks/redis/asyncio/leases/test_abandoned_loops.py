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


async def in_a_guard(lock, body):
    async with lock.guard():
        await body()


async def in_a_block(lock, body):
    async with lock:
        await body()


async def in_a_guard_after_acquire(lock, body):
    await lock.acquire()
    await in_a_guard(lock, body)


async def on_an_exit_stack(lock, body):
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(lock)
        await stack.enter_async_context(lock.guard())
        await body()


async def in_a_context_manager(lock, body):
    @asynccontextmanager
    async def locked():
        async with lock:
            yield

    async with locked():
        await body()


async def in_a_multi_lock(lock, body):
    await in_a_block(redbolt.asyncio.MultiLock(lock), body)


class Holder:
    """A task that holds a lock and then awaits ``wait()``, in a loop that does not run any more."""

    def __init__(self, lock, hold, wait, loop_kind="asyncio"):
        self.lock = lock  # the program keeps a reference to the lock
        self.loop = new_loop(loop_kind)
        self.loop.run_until_complete(self._start(hold, wait))
        assert self.is_renewed()

    async def _start(self, hold, wait):
        inside = asyncio.Event()

        async def body():
            self.lease = self.lock.lease
            inside.set()
            await wait()

        self.task = weakref.ref(asyncio.create_task(hold(self.lock, body)))
        await inside.wait()
        for _ in range(3):  # lets a guard's watcher task start waiting
            await asyncio.sleep(0)

    def is_renewed(self):
        return self.lease.held and not self.lease._abandoned

    def assert_collected(self):
        gc.collect()
        gc.collect()  # collects what the finalizers of the first pass have released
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
def test_guarded_task_is_collected_if_its_loop_is_closed_but_still_referenced(make, hold, loop_kind):
    holder = Holder(make(), hold, sleep, loop_kind)
    holder.loop.close()
    holder.assert_collected()


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("hold", [in_a_guard, on_an_exit_stack])
def test_guarded_task_is_collected_if_its_loop_is_dropped_without_close(make, hold):
    holder = Holder(make(lock_type=redbolt.asyncio.ReentrantLock), hold, sleep)
    del holder.loop
    holder.assert_collected()


@pytest.mark.parametrize(
    "hold", [in_a_block, in_a_guard, on_an_exit_stack, in_a_context_manager, in_a_multi_lock]
)
def test_collecting_a_holder_while_another_task_runs_raises_nothing(make, hold, monkeypatch):
    ignored = []
    monkeypatch.setattr("sys.unraisablehook", lambda report: ignored.append(repr(report.exc_value)))
    holder = Holder(make(), hold, sleep)

    async def collect():
        holder.loop.close()
        holder.assert_collected()

    asyncio.run(collect())
    assert not ignored
    assert not holder.lock._open_blocks


def test_aclose_of_a_generator_releases_its_lock_after_its_first_task_has_ended(make, valkey):
    async def holding(lock):
        async with lock:
            yield

    async def begin(generator):
        await anext(generator)

    async def close_in_another_task():
        generator = holding(make())
        await asyncio.create_task(begin(generator))
        await asyncio.sleep(0)  # lets the loop drop its reference to the finished task
        assert raw(valkey, "EXISTS", "name")
        await generator.aclose()

    asyncio.run(close_in_another_task())
    assert not raw(valkey, "EXISTS", "name")


def test_the_key_of_a_destroyed_task_is_left_to_expire(make, valkey, clock):
    holder = Holder(make(), in_a_guard, sleep)
    witness = redbolt.Lock(valkey.url, "witness", LEASE, renew=True, engine=holder.lock._lock_engine.kind)
    holder.loop.close()
    holder.assert_collected()

    with witness:
        for key in ("name", "witness"):
            raw(valkey, "PEXPIRE", key, 20_000)
        clock(LEASE / 2)
        eventually(lambda: raw(valkey, "PTTL", "witness") > 20_000)
        assert raw(valkey, "PTTL", "name") <= 20_000


def test_holder_in_lost_wait_is_collected_when_its_loop_is_closed(make):
    lock = make()
    holder = Holder(lock, in_a_block, lambda: lock.lost.wait())
    holder.loop.close()
    holder.assert_collected()


def test_holder_waiting_for_another_lock_is_collected_when_its_loop_is_closed(make, valkey, loop_kind):
    raw(valkey, "SET", "other", "somebody")
    other = make("other")
    holder = Holder(make(), in_a_block, other.acquire, loop_kind)

    async def wait_until_queued():
        while not other._wait_queue.waiters:
            await asyncio.sleep(0.001)

    holder.loop.run_until_complete(asyncio.wait_for(wait_until_queued(), 5 * SLACK))
    holder.loop.close()
    holder.assert_collected()


def test_holder_awaiting_a_reply_is_collected_when_its_loop_is_closed(make, valkey):
    with FaultProxy(valkey) as proxy:
        proxy.hold()
        holder = Holder(make(), in_a_block, make("other", proxy.url).locked)
        holder.loop.close()
        holder.assert_collected()


def test_guarded_task_is_not_collected_while_the_loop_is_open(make):
    holder = Holder(make(), in_a_guard, asyncio.Future)
    gc.collect()
    assert holder.task() is not None
    assert holder.is_renewed()

    holder.loop.close()
    holder.assert_collected()
