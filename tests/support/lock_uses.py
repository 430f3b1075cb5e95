"""Short uses of a lock, each of which acquires and releases it."""

import redbolt.asyncio
from redbolt import Lock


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
