"""Helpers that use a lock briefly and leave it released."""

import asyncio
import re

import pytest

import redbolt.asyncio
from redbolt import Lock, NodesUnavailable

from .clients import LONG_NODE_TIMEOUT


def lock_in_thread(url: str, engine: str) -> None:
    with Lock(url, "name", blocking=False, engine=engine, node_timeout=LONG_NODE_TIMEOUT):
        pass


def lock_in_task(url: str, engine: str) -> None:
    async def lock() -> None:
        options = {"blocking": False, "engine": engine, "node_timeout": LONG_NODE_TIMEOUT}
        async with redbolt.asyncio.Lock(url, "name", **options):
            pass

    asyncio.run(lock())


def enter_and_exit(lock: Lock) -> None:
    with lock:
        pass


async def enter_and_exit_async(lock: redbolt.asyncio.Lock) -> bool:
    """Whether the task holds the lock inside its block."""
    async with lock:
        return lock.held


def use_all_operations(lock: Lock) -> None:
    """Use each operation of a lock."""
    with lock:
        assert lock.owned()
        assert lock.locked()
        lock.extend(1)
        lock.reacquire()
    assert not lock.locked()


def reported_timeout_ms(lock):
    with pytest.raises(NodesUnavailable) as caught:
        lock.acquire(blocking=False)
    return int(re.search(r"within (\d+) ms", str(caught.value))[1])
