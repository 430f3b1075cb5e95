"""Calls of a lock that are driven by a callback of the loop, where no task is running."""

import asyncio

from tests.support.clients import raw


async def in_callback(coroutine):
    """Run a coroutine to its first `await` in a callback, and return the exception that ends it."""
    loop = asyncio.get_running_loop()
    ended = loop.create_future()

    def drive():
        try:
            ended.set_result([coroutine.send(None)])
        except Exception as error:
            ended.set_result([error])

    loop.call_soon(drive)
    return (await ended)[0]


def test_aenter_outside_a_task_raises_runtime_error(task_lock, valkey):
    error = asyncio.run(in_callback(task_lock.__aenter__()))

    assert isinstance(error, RuntimeError)
    assert "no task is running" in str(error)
    assert raw(valkey, "DBSIZE") == 0


def test_aexit_outside_a_task_returns_without_awaiting(task_lock):
    async def work():
        await task_lock.__aenter__()
        return await in_callback(task_lock.__aexit__(None, None, None))

    assert isinstance(asyncio.run(work()), StopIteration)
