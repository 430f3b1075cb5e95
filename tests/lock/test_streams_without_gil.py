"""No other thread reads the frame of a running generator, which would crash a Python without the GIL."""

import asyncio
import sys
from contextlib import suppress

import pytest

import redbolt.asyncio
from redbolt._base.interpreter import has_gil
from redbolt._holders import idle_blocks
from tests.support.clients import SLACK

POLLS = 20 if has_gil() else 200


async def in_block(lock):
    async with lock:
        for number in range(sys.maxsize):
            yield number


async def after_acquire(lock):
    await lock.acquire()
    try:
        for number in range(sys.maxsize):
            yield number
    finally:
        await lock.release()


@pytest.mark.every_case
@pytest.mark.parametrize("rows", [in_block, after_acquire])
def test_frame_of_a_running_generator_is_never_read(valkey, rows, monkeypatch):
    """With the GIL, its absence is pretended. The free-threaded stage runs this without it."""
    samples, polls = [], []
    is_suspended = idle_blocks.is_suspended_at_yield
    monkeypatch.setattr(idle_blocks, "is_suspended_at_yield", lambda f: samples.append(0) or is_suspended(f))
    monkeypatch.setattr(idle_blocks, "_POLL_INTERVAL_S", 0.0001)
    if has_gil():
        monkeypatch.setattr(idle_blocks, "has_gil", lambda: False)

    async def fail_after_first_step(stream):
        await anext(stream)
        raise KeyError

    async def main():
        lock = redbolt.asyncio.Lock(valkey.url, "shelf", node_timeout=10 * SLACK)
        stream = rows(lock)
        with suppress(KeyError):
            await asyncio.create_task(fail_after_first_step(stream))
        await asyncio.sleep(0)  # the task's other callbacks run
        idle_blocks.add_periodic_check(lambda: polls.append(0) or len(polls) > POLLS)
        async for _ in stream:
            if len(polls) > POLLS:
                break
        await stream.aclose()
        assert not await lock.locked()
        await redbolt.asyncio.close()

    asyncio.run(main())
    assert not samples
