"""While a generator holds a renewed lease, garbage is collected, so that a dropped generator releases."""

import asyncio
import gc
import os
import threading
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import pytest

import redbolt
import redbolt.asyncio
from redbolt._locks.holders import dropped_generators, periodic_checks
from tests.locks.redis.asyncio.test_generator_holders import in_loop, until
from tests.support.clients import eventually, raw

pytestmark = pytest.mark.usefixtures("forced_engine")


@pytest.fixture(autouse=True)
def collections(monkeypatch):
    """Record redbolt's collections, and prevent all others. They are limited to young objects, for speed."""
    collected = []
    recording_gc = SimpleNamespace(
        collect=lambda: collected.append(gc.collect(0)),
        isenabled=gc.isenabled,
        get_threshold=gc.get_threshold,
    )
    monkeypatch.setattr(dropped_generators, "gc", recording_gc)
    monkeypatch.setattr(dropped_generators, "_collector", dropped_generators._Collector())
    monkeypatch.setattr(periodic_checks, "_POLL_INTERVAL_S", 0.002)
    thresholds = gc.get_threshold()
    gc.set_threshold(1 << 30)
    yield collected
    gc.set_threshold(*thresholds)
    gc.enable()


def wait_for_poll():
    polls = []
    periodic_checks.add(lambda: polls.append(None) or len(polls) > 1)
    eventually(lambda: len(polls) > 1)


def renew(clock, lease, times):
    """Let 11 seconds pass for each renewal of a default lease."""
    for _ in range(times):
        clock(11)
        eventually(lambda: lease.left() > 25)
        wait_for_poll()


def drop_in_a_cycle(generator):
    cycle = [generator]
    cycle.append(cycle)


@contextmanager
def holding(lock):
    with lock:
        yield


def in_block(lock):
    with lock:
        yield lock.lease


def in_context_manager(lock):
    with holding(lock):
        yield lock.lease


def in_exit_stack(lock):
    with ExitStack() as stack:
        yield stack.enter_context(lock).lease


def with_finally(lock):
    lock.acquire()
    try:
        yield lock.lease
    finally:
        lock.release()


@pytest.mark.parametrize("rows", [in_block, in_context_manager, in_exit_stack, with_finally])
def test_dropped_generator_releases_its_lock_after_one_lease(valkey, clock, collections, rows):
    stream = rows(redbolt.Lock(valkey.url, "export", thread_local=rows is not with_finally))
    lease = next(stream)
    drop_in_a_cycle(stream)
    del stream
    renew(clock, lease, 2)
    assert not collections

    clock(9)
    eventually(lambda: not raw(valkey, "EXISTS", "export"))


def test_dropped_generator_gives_up_its_re_entry(valkey, clock):
    lock = redbolt.ReentrantLock(valkey.url, "export")
    with lock:
        stream = in_block(lock)
        lease = next(stream)
        drop_in_a_cycle(stream)
        del stream
    renew(clock, lease, 2)
    clock(9)
    eventually(lambda: not raw(valkey, "EXISTS", "export"))


@in_loop
async def test_dropped_asynchronous_generator_releases_its_lock_after_one_lease(valkey, clock):
    async def rows():
        async with redbolt.asyncio.Lock(valkey.url, "export") as lock:
            yield lock.lease

    async def read_one_row():
        stream = rows()
        lease = await anext(stream)
        drop_in_a_cycle(stream)
        return lease

    renew(clock, await asyncio.create_task(read_one_row()), 2)
    clock(9)
    await until(lambda: not raw(valkey, "EXISTS", "export"))


def test_slow_streams_keep_their_locks_and_share_one_collection_per_lease(valkey, clock, collections):
    streams = [in_block(redbolt.Lock(valkey.url, name)) for name in "ab"]
    leases = [next(stream) for stream in streams]
    for _ in range(7):
        renew(clock, leases[0], 1)
        eventually(lambda: leases[1].left() > 25)
    assert len(collections) == 2
    assert raw(valkey, "EXISTS", "a", "b") == 2

    for stream in streams:
        stream.close()
    eventually(lambda: not periodic_checks._checks)


@pytest.mark.parametrize("turn_off", [gc.disable, lambda: gc.set_threshold(0)], ids=["disable", "threshold"])
def test_nothing_is_collected_if_the_application_has_turned_collections_off(
    valkey, clock, collections, turn_off
):
    turn_off()
    stream = in_block(redbolt.Lock(valkey.url, "export"))
    renew(clock, next(stream), 4)
    stream.close()
    assert not collections


def test_other_locks_start_no_thread(valkey, monkeypatch):
    checks = []
    monkeypatch.setattr(periodic_checks, "add", checks.append)

    def use_lock():
        with redbolt.Lock(valkey.url, "export"):
            pass

    use_lock()
    with holding(redbolt.Lock(valkey.url, "export")):
        pass
    list(use_lock() for _ in range(1))  # noqa: C400 - a function that a generator calls
    list(in_block(redbolt.Lock(valkey.url, "export", timeout=30)))
    assert not checks


def fork():
    if not (pid := os.fork()):
        os._exit(0)
    os.waitpid(pid, 0)


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
@pytest.mark.parametrize("action", [fork, redbolt.close])
def test_thread_ends_at_a_fork_or_close_unless_a_generator_holds_a_lock(valkey, monkeypatch, action):
    def is_polling():
        return any(thread.name == "redbolt-generators" for thread in threading.enumerate())

    def sleep_until(deadline_ns, unless):
        sleeps.append(unless)
        real_sleep_until(deadline_ns, unless)

    eventually(lambda: not is_polling())
    sleeps = []
    real_sleep_until = periodic_checks.sleep_until
    monkeypatch.setattr(periodic_checks, "sleep_until", sleep_until)
    monkeypatch.setattr(periodic_checks, "_POLL_INTERVAL_S", 5)
    stream = in_block(redbolt.Lock(valkey.url, "export"))
    next(stream)
    eventually(lambda: len(sleeps) == 1)
    fork()
    eventually(lambda: len(sleeps) == 2)

    stream.close()
    action()
    assert not is_polling()
