"""A lock inside ``@asynccontextmanager`` needs no polling, and its exit may run in another task."""

import asyncio
import gc
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import pytest

import redbolt.asyncio
from redbolt._locks.holders import generators, periodic_checks
from tests.locks.redis.asyncio.test_generator_holders import in_loop, until
from tests.locks.redis.asyncio.test_generator_reentry import with_acquire, with_exit_stack
from tests.support.clients import raw

pytestmark = pytest.mark.usefixtures("forced_engine")


@asynccontextmanager
async def with_block(lock):
    async with lock:
        yield
        assert await lock.extend(1)


@asynccontextmanager
async def nested(lock):
    async with with_acquire(lock):
        yield
        assert lock.held


@pytest.mark.parametrize("wrapper", [with_block, with_acquire, with_exit_stack, nested])
@pytest.mark.parametrize("moves", [False, True])
@in_loop
async def test_wrapper_is_not_polled(valkey, monkeypatch, wrapper, moves):
    starts = []
    monkeypatch.setattr(periodic_checks._monitor, "start", lambda: starts.append(True))
    lock = redbolt.asyncio.Lock(valkey.url, "chat")

    async def enter():
        await stack.enter_async_context(wrapper(lock))
        return lock.lease

    async with AsyncExitStack() as stack:
        lease = await (asyncio.create_task(enter()) if moves else enter())
        assert not lease._abandoned
    assert not raw(valkey, "EXISTS", "chat")
    assert id(lease) not in generators.holds_by_lease
    assert not starts


@in_loop
async def test_renewal_stops_when_a_wrapper_ends_without_a_release(valkey):
    @asynccontextmanager
    async def leaking():
        lock = redbolt.asyncio.Lock(valkey.url, "chat")
        await lock.acquire()
        yield lock.lease

    async with leaking() as lease:
        assert not lease._abandoned
    await until(lambda: lease._abandoned)


@in_loop
async def test_wrapper_that_is_never_exited_releases_when_it_is_collected(valkey):
    lock = redbolt.asyncio.Lock(valkey.url, "chat")
    await asyncio.create_task(with_acquire(lock).__aenter__())
    gc.collect()
    await until(lambda: not raw(valkey, "EXISTS", "chat"))


@in_loop
async def test_stream_in_a_subinterpreter_starts_no_thread(valkey, monkeypatch):
    starts = []
    monkeypatch.setattr(periodic_checks._monitor, "start", lambda: starts.append(True))
    monkeypatch.setattr(periodic_checks, "process", SimpleNamespace(is_subinterpreter=lambda: True))

    async def chunks():
        async with redbolt.asyncio.Lock(valkey.url, "chat"):
            yield True

    assert [chunk async for chunk in chunks()] == [True]
    assert not starts
