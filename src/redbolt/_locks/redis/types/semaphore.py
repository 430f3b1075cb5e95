"""A semaphore with leased permits, compatible with Redisson's RPermitExpirableSemaphore."""

from __future__ import annotations

from redbolt._locks.redis.base.sync import SyncLock
from redbolt._locks.redis.types.semaphore_base import PermitLock, count_permits
from redbolt._redis.engine.drivers import run

__all__ = ["Semaphore"]


class Semaphore(PermitLock, SyncLock):
    """A lock on one Redis or Valkey server that a limited number of threads and processes hold at once.

        with redbolt.Semaphore("redis://localhost:6379", "payments", permits=10):
            ...

    A thread can hold one permit per semaphore object. `Lease.token` is the permit's id. The semaphore uses
    the data layout of Redisson's RPermitExpirableSemaphore, so Java services that use Redisson share the
    permits.

    A semaphore has no transactions, fences or `holder`. With ``thread_local=False``, a release frees the
    caller's latest permit, or else the oldest permit that belongs to no ``with`` block.

    The first acquire of a process logs a warning if ``permits`` differs from the limit stored on the server.
    If names differ only in a number, such as ``customer:17`` and ``customer:18``, only the first name is
    checked.

    The server keeps a counter of the free permits and a list of the held ones. Even with ``expire_idle``, the
    counter does not expire if `set_permits` has changed the limit. If the last holder dies, the counter
    remains until the next use. If the server evicts the list, the semaphore continues with only the free
    permits until you call `set_permits`. If no permit was free, or Redisson has set the number to 0, the
    semaphore is reinitialized with ``permits``.

    Arguments not listed below are those of `Lock`, except ``fence`` and ``max_handoffs``.

    Args:
        permits: the maximum number of holders, unless the server already has a limit for this name; see
            `set_permits`.
        timeout: a permit's lease duration in seconds. None (the default): 30 seconds, renewed every 10
            seconds while its holder lives. A permit whose lease has expired is free again.
        expire_idle: whether the counter on the server expires when the last permit is released. Default
            False. Do not enable it for a semaphore that is shared with Redisson.
        thread_local: if False, any thread may release a permit of this object, and the object may hold
            several.

    Raises:
        ValueError, TypeError: an argument is invalid; no command is sent.
        ImportError: the requested engine is not installed.
    """

    def available(self) -> int:
        """Ask the server how many permits are free.

        The result is negative if the limit was lowered below the number of holders.

        Raises:
            NodesUnavailable, SetupError: the server did not reply, or the key has the wrong Redis type.
        """
        engine = self._lock_engine
        return run(count_permits(self, engine, self._current_caller()), engine)

    def set_permits(self, permits: int) -> int:
        """Change the number of permits. Current holders keep their permits, even above the new limit.

        Returns:
            The number of free permits; negative if more are held than the new limit allows.

        Raises:
            NodesUnavailable, SetupError: the server did not reply, or the key has the wrong Redis type.
            ValueError, TypeError: ``permits`` must be at least 1; nothing was sent.
        """
        engine = self._lock_engine
        return run(count_permits(self, engine, self._current_caller(), permits), engine)
