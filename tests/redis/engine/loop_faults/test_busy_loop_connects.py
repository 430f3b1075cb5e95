"""Connecting still times out in an overloaded event loop, and the loop's lag is not blamed on the server."""

import asyncio
import time
from contextlib import asynccontextmanager

import pytest

import redbolt.asyncio
from redbolt import NodesUnavailable
from tests.support.clients import SLACK
from tests.support.scripted_node import ScriptedNode
from tests.support.timing_checks import timing_check

ITERATION_TIME = 0.02  # seconds for which each loop iteration blocks
NODE_TIMEOUT = 0.1


@asynccontextmanager
async def busy_loop(iteration_time):
    """Keep the event loop busy, and yield a list that gets an entry for each iteration."""
    iterations = []

    async def compute():
        while True:
            time.sleep(iteration_time)
            iterations.append(None)
            await asyncio.sleep(0)

    task = asyncio.create_task(compute())
    try:
        yield iterations
    finally:
        task.cancel()
        await redbolt.asyncio.close()


def test_unanswered_handshake_times_out_in_a_busy_loop(engine_kind):
    """The test counts loop iterations instead of seconds, because a slow machine only reduces the count."""

    async def main(silent):
        url = f"redis://:secret@{silent.host}:{silent.port}"
        lock = redbolt.asyncio.Lock(url, "order", engine=engine_kind, node_timeout=NODE_TIMEOUT)
        async with busy_loop(ITERATION_TIME) as iterations, asyncio.timeout(5 * SLACK):
            with pytest.raises(NodesUnavailable, match=r"no (connection|answer)"):
                await lock.acquire(blocking=False)
            return len(iterations)

    with ScriptedNode(answer=lambda argv: None) as silent:
        assert asyncio.run(main(silent)) < 6 * NODE_TIMEOUT / ITERATION_TIME


@pytest.mark.timing
def test_loop_connects_even_if_each_iteration_outlasts_the_node_timeout(valkey, engine_kind):
    async def main():
        url = f"redis://{valkey.host}:{valkey.port}/1"  # selecting a database requires a handshake
        lock = redbolt.asyncio.Lock(url, "order", engine=engine_kind, node_timeout=NODE_TIMEOUT)
        async with busy_loop(2 * NODE_TIMEOUT):
            with timing_check(NodesUnavailable):
                assert await lock.acquire(blocking=False)
                await lock.release()

    asyncio.run(main())
