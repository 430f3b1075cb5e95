"""A lock that its holder may acquire again, for tasks."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, ClassVar

from redbolt._lock.asyncio import AsyncLock
from redbolt._lock.redlock import QuorumLock
from redbolt._operations.reenter import force_unlock, hold_count
from redbolt._profile.layout import Layout
from redbolt._profile.redisson import FairLayout, FencedLayout, RedissonLayout

__all__ = ["FairLock", "FencedLock", "ReentrantLock", "ReentrantRedLock"]


class ReentrantLock(AsyncLock):
    """A mutual exclusion lock on one server. The task that holds it may acquire it again, also with another
    object of the same server and name. The key has Redisson's layout; see `redbolt.ReentrantLock`.

    Arguments not listed below are those of `Lock`, except ``fence``.

    Args:
        timeout: length of the lease in seconds, which restarts whenever the hold count changes; rounded up to
            whole milliseconds. None (the default) for 30 seconds, renewed every third of that while the
            task that holds it lives.
        thread_local: only True: a reentrant lock always belongs to a task.
        confirm_reentry: as for `redbolt.ReentrantLock`.

    Raises:
        ValueError, TypeError: an argument is invalid; nothing is sent.
        ImportError: the forced engine is not installed.
    """

    _layout_type: ClassVar[type[Layout]] = RedissonLayout

    hold_count = hold_count

    def force_unlock(self) -> Coroutine[Any, Any, bool]:
        """Release the lock, whichever client holds it, and wake its waiters; to be awaited. The holder is not
        notified.

        Returns:
            Whether the lock was held. A key of another type is not changed.

        Raises:
            NodesUnavailable, SetupError: the node did not answer.
        """
        return self._run_operation(force_unlock)


class FencedLock(ReentrantLock):
    """A `ReentrantLock` whose property `fence` gives each holder a higher number than all holders before it;
    see `redbolt.FencedLock`.
    """

    _layout_type = FencedLayout


class FairLock(ReentrantLock):
    """A `ReentrantLock` that tasks and processes get in the order in which they asked for it; see
    `redbolt.FairLock`.
    """

    _layout_type = FairLayout


class ReentrantRedLock(QuorumLock, ReentrantLock):
    """A `ReentrantLock` on a quorum of independent servers: the task that holds it can acquire it again, and
    it survives the loss of a minority. On each server the data is that of Redisson's RLock.

    Arguments not listed below are those of `RedLock`, except ``fence``. For ``thread_local`` and
    ``confirm_reentry``, see `ReentrantLock`.

    Args:
        clients: the nodes, as for `RedLock`.
        name: name of the lock.

    Raises:
        ValueError, TypeError: an argument is invalid; no command is sent.
        ImportError: the requested engine is not installed.
    """
