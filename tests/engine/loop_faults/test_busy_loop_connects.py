"""A loop that is always late still gives up connecting, and its delays are not held against the server."""

import asyncio
import time
from contextlib import asynccontextmanager

import pytest

import redbolt.asyncio
from redbolt import NodesUnavailable
from tests.support.clients import SLACK
from tests.support.scripted import ScriptedNode
from tests.support.time_checks import check_of_time

TURN = 0.02  # seconds for which each turn of the loop computes
NODE_TIMEOUT = 0.1


@asynccontextmanager
async def busy_loop(turn):
    """Yield a list that gets an entry for each turn."""
    turns = []

    async def compute():
        while True:
            time.sleep(turn)
            turns.append(None)
            await asyncio.sleep(0)

    task = asyncio.create_task(compute())
    try:
        yield turns
    finally:
        task.cancel()
        await redbolt.asyncio.close()


def test_a_silent_handshake_ends_in_a_busy_loop(engine_kind):
    """Turns are counted instead of seconds: a slow machine only makes them fewer."""

    async def main(silent):
        url = f"redis://:secret@{silent.host}:{silent.port}"
        lock = redbolt.asyncio.Lock(url, "order", engine=engine_kind, node_timeout=NODE_TIMEOUT)
        async with busy_loop(TURN) as turns, asyncio.timeout(5 * SLACK):
            with pytest.raises(NodesUnavailable, match=r"no (connection|answer)"):
                await lock.acquire(blocking=False)
            return len(turns)

    with ScriptedNode(answer=lambda argv: None) as silent:
        assert asyncio.run(main(silent)) < 6 * NODE_TIMEOUT / TURN


@pytest.mark.timing
def test_a_loop_whose_turns_outlast_the_time_limit_still_connects(valkey, engine_kind):
    async def main():
        url = f"redis://{valkey.host}:{valkey.port}/1"  # the database needs a handshake
        lock = redbolt.asyncio.Lock(url, "order", engine=engine_kind, node_timeout=NODE_TIMEOUT)
        async with busy_loop(2 * NODE_TIMEOUT):
            with check_of_time(NodesUnavailable):
                assert await lock.acquire(blocking=False)
                await lock.release()

    asyncio.run(main())
