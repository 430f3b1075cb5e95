"""A lock in a chain's generator, whose steps the real langchain-core runs in separate tasks."""

import os
import subprocess
import sys

import pytest

from bench.harness import environments
from tests.support.clients import raw

PROGRAM = """
import asyncio, sys
sys.path.append(sys.argv[2])
from langchain_core.runnables import RunnableGenerator
import redbolt.asyncio

tasks = set()

async def answer(questions):
    lock = redbolt.asyncio.Lock(sys.argv[1], "chat:1")
    await lock.acquire()
    try:
        for _ in range(3):
            tasks.add(asyncio.current_task())
            yield lock.held and not lock.lease._abandoned and await lock.extend(1)
    finally:
        await lock.release()

async def main():
    print([chunk async for chunk in RunnableGenerator(answer).astream("question")], len(tasks))

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.peers
def test_generator_keeps_its_lock_across_the_tasks_of_astream(forced_engine, valkey):
    command = [sys.executable, "-c", PROGRAM, valkey.url, environments.site_packages("langchain-core")]
    environment = {**os.environ, "LANGSMITH_TRACING": "false", "LANGCHAIN_TRACING_V2": "false"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)

    assert (done.stdout, done.stderr) == ("[True, True, True] 3\n", "")
    assert not raw(valkey, "EXISTS", "chat:1")
