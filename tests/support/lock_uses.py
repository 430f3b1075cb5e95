"""Short uses of a lock, after which the caller does not hold it."""

import re

import pytest

import redbolt.asyncio
from redbolt import Lock, NodesUnavailable


def pass_through(lock: Lock) -> None:
    with lock:
        pass


async def visit(lock: redbolt.asyncio.Lock) -> bool:
    """Whether the task holds the lock inside its block."""
    async with lock:
        return lock.held


def cycle(lock: Lock) -> None:
    """Use each operation of a lock."""
    with lock:
        assert lock.owned()
        assert lock.locked()
        lock.extend(1)
        lock.reacquire()
    assert not lock.locked()


def limit_ms(lock):
    with pytest.raises(NodesUnavailable) as caught:
        lock.acquire(blocking=False)
    return int(re.search(r"within (\d+) ms", str(caught.value))[1])
