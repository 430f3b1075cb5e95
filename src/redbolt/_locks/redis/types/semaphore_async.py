"""A semaphore with leased permits, for asyncio."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any

from redbolt._locks.redis.base.asyncio import AsyncLock
from redbolt._locks.redis.types.semaphore_base import PermitLock, count_permits

__all__ = ["Semaphore"]


class Semaphore(PermitLock, AsyncLock):
    """A lock on one server that a limited number of tasks and processes hold at once. A task can hold one
    permit per semaphore object; see `redbolt.Semaphore`.

    Arguments not listed below are those of `Lock`, except ``fence`` and ``max_handoffs``.

    Args:
        permits: the maximum number of holders, unless the server already has a limit for this name; see
            `set_permits`.
        timeout: a permit's lease duration in seconds. None (the default): 30 seconds, renewed every 10
            seconds while its holder lives. A permit whose lease has expired is free again.
        expire_idle: whether the counter on the server expires when the last permit is released. Default
            False. Do not enable it for a semaphore that is shared with Redisson.
        thread_local: if False, any task may release a permit of this object, and the object may hold several.

    Raises:
        ValueError, TypeError: an argument is invalid; no command is sent.
        ImportError: the requested engine is not installed.
    """

    def available(self) -> Coroutine[Any, Any, int]:
        """Ask the server how many permits are free. Must be awaited.

        Raises:
            NodesUnavailable, SetupError: the server did not reply, or the key has the wrong Redis type.
        """
        return self._run_operation(count_permits)

    def set_permits(self, permits: int) -> Coroutine[Any, Any, int]:
        """Change the number of permits. Must be awaited. Current holders keep their permits.

        Returns:
            The number of free permits; negative if more are held than the new limit allows.

        Raises:
            NodesUnavailable, SetupError: the server did not reply, or the key has the wrong Redis type.
            ValueError, TypeError: ``permits`` must be at least 1; nothing was sent.
        """
        return self._run_operation(count_permits, permits)
