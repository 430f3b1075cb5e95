"""Reentrant locks for asyncio."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, ClassVar

from redbolt._locks.redis.base.asyncio import AsyncLock
from redbolt._locks.redis.base.redlock import QuorumLock
from redbolt._locks.redis.operations.force_unlock import force_unlock
from redbolt._locks.redis.operations.reenter import hold_count
from redbolt._locks.redis.profile.layout import Layout
from redbolt._locks.redis.profile.redisson import FairLayout, FencedLayout, RedissonLayout

__all__ = ["FairLock", "FencedLock", "ReentrantLock", "ReentrantRedLock"]


class ReentrantLock(AsyncLock):
    """A reentrant mutual exclusion lock on one server, for asyncio.

    The holding task can acquire the lock again, even through another lock object with the same server and
    name. The lock uses Redisson's data layout; see `redbolt.ReentrantLock`.

    Arguments not listed below are those of `Lock`, except ``fence``.

    Args:
        timeout: lease duration in seconds, rounded up to whole milliseconds. The lease restarts whenever the
            hold count changes. None (the default): 30 seconds, renewed every 10 seconds while the holding
            task is alive.
        thread_local: must be True; a reentrant lock always belongs to a task.
        confirm_reentry: as for `redbolt.ReentrantLock`. The setting of the inner (re-entering) lock object
            applies.

    Raises:
        ValueError, TypeError: an argument is invalid; nothing is sent.
        ImportError: the requested engine is not installed.
    """

    _layout_type: ClassVar[type[Layout]] = RedissonLayout

    hold_count = hold_count

    def force_unlock(self) -> Coroutine[Any, Any, bool]:
        """Release the lock regardless of its holder, and wake the waiters. Must be awaited.

        The holder is not notified.

        Returns:
            Whether the lock was held. A key of another type is not changed.

        Raises:
            NodesUnavailable, SetupError: the server did not reply, or is not set up for locks.
            LockError: the holder keeps recreating the deleted keys.
        """
        return self._run_operation(force_unlock)


class FencedLock(ReentrantLock):
    """A `ReentrantLock` that gives each holder an increasing fencing token; see `redbolt.FencedLock`."""

    _layout_type = FencedLayout


class FairLock(ReentrantLock):
    """A `ReentrantLock` that is granted in first-come, first-served order; see `redbolt.FairLock`."""

    _layout_type = FairLayout


class ReentrantRedLock(QuorumLock, ReentrantLock):
    """A `ReentrantLock` on a quorum of independent servers.

    The holding task can acquire the lock again, and a minority of the servers may fail. Each server uses the
    data layout of Redisson's RLock.

    Arguments not listed below are those of `RedLock`, except ``fence``. For ``thread_local`` and
    ``confirm_reentry``, see `ReentrantLock`.

    Args:
        clients: the servers, as for `RedLock`.
        name: name of the lock.

    Raises:
        ValueError, TypeError: an argument is invalid; no command is sent.
        ImportError: the requested engine is not installed.
    """
