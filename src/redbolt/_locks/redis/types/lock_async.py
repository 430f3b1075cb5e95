"""Asyncio locks stored as Redis string keys: `Lock` on one server, `RedLock` on a quorum of servers."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, Self, overload

from redbolt._base.arguments import Seconds
from redbolt._locks.redis.base.async_resumed import AsyncResumed
from redbolt._locks.redis.base.asyncio import AsyncLock
from redbolt._locks.redis.base.redlock import Grant, QuorumLock, is_manager_style_call, make_grant
from redbolt._locks.redis.base.resumed import keep_resume_of_mixin
from redbolt._locks.redis.operations.by_key import acquire_key
from redbolt._redis.engine.drivers import run_async
from redbolt._redis.engine.event_loop import loop_engine

__all__ = ["Grant", "Lock", "RedLock"]


class Lock(AsyncLock):
    """A mutual exclusion lock on one Redis or Valkey server, with a lease, for asyncio; see `redbolt.Lock`.

        import asyncio
        import redbolt.asyncio

        async def main():
            async with redbolt.asyncio.Lock("redis://localhost:6379", "lock:order:17"):
                print("only one holder at a time gets here")

        asyncio.run(main())

    Commands issued in the same event loop iteration are sent together. While the loop is blocked, leases are
    still renewed, but after about a second the loop's waiting tasks lose their queue positions to other
    threads and loops. If a signal handler raises an exception just as a block exits, the lock is released
    when the task ends.

    Arguments not listed below are those of `redbolt.Lock`.

    Args:
        client: the server: a URL (``redis://``, ``rediss://``, ``unix://``), a sync or asyncio redis-py or
            valkey-py client whose settings are copied, or a `Node`.
        thread_local: True (the default): a lease belongs to the task that acquired it, and no other task
            can release it. False: the object has one current lease, which any task may release.
        renew: whether the lease is renewed while it is held. None (the default): only without a ``timeout``.
            Renewal stops when the lock is released, the lock object is garbage collected, the holding task
            ends (if ``thread_local``; an asynchronous generator can delay this), or the process exits.
        on_lost: called once as ``on_lost(lease, reason)``, in the event loop, when a lease is lost while it
            is held; may be a coroutine function. Default none.

    Raises:
        ValueError, TypeError: an argument is invalid; nothing is sent.
        ImportError: the requested engine is not installed.
    """

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        keep_resume_of_mixin(cls, Lock)

    def resume(self, token: str | bytes) -> AsyncResumed[Self]:
        """Return a context manager for ``async with`` that takes over the lock; see `redbolt.Lock.resume`."""
        return AsyncResumed(self, token)


class RedLock(QuorumLock, Lock):
    """A mutual exclusion lock on a quorum of independent servers, for asyncio; see `redbolt.RedLock`.

        import asyncio
        import redbolt.asyncio

        async def main():
            async with redbolt.asyncio.RedLock(["redis://a", "redis://b", "redis://c"], "lock:order:17"):
                print("at least two of the three servers agree")

        asyncio.run(main())

    Arguments not listed below are those of `Lock`.

    Args:
        clients: the servers, each as for `Lock`; an odd number is best.
        node_timeout, quorum, retry_count, retry_delay, clock_drift_factor: as for `redbolt.RedLock`.

    Raises:
        ValueError, TypeError: an argument is invalid; nothing is sent.
        ImportError: the requested engine is not installed.
    """

    async def lock(self, resource: str | bytes, ttl_ms: int) -> Grant:
        """Acquire the lock on a resource. This object does not store the token: keep it for `unlock`.

        Args:
            resource: name of the lock.
            ttl_ms: length of the lease in milliseconds.

        Returns:
            A dictionary that is truthy if the lock was granted; see `Grant`.

        Raises:
            NodesUnavailable, SetupError: the last attempt reached no quorum of servers.
            ValueError, TypeError: an argument is invalid; nothing was sent.
        """
        spec = self._resource_spec(resource, ttl_ms)
        engine = loop_engine(self._lock_engine)
        return make_grant(
            await run_async(
                acquire_key(self._lock_engine, engine, spec, self._manager_retry, None, []), engine
            )
        )

    async def unlock(self, resource: str | bytes, token: str | bytes) -> bool:
        """Release the lock on a resource.

        Args:
            resource: name of the lock.
            token: the token that `lock` returned, or the value that another library has set.

        Returns:
            Whether the lock was held with this token. A lock with another token is not released.

        Raises:
            ReleaseUnconfirmed: no quorum of servers confirmed the release in time; it is safe to call again.
            ValueError, TypeError: an argument is invalid; nothing was sent.
        """
        engine = loop_engine(self._lock_engine)
        return await run_async(self._by_key.release(engine, resource, token), engine)

    @overload
    def extend(self, additional_time: Seconds, replace_ttl: bool = False) -> Coroutine[Any, Any, bool]: ...

    @overload
    def extend(self, resource: str | bytes, token: str | bytes, ttl_ms: int) -> Coroutine[Any, Any, bool]: ...

    def extend(self, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, bool]:
        """Extend this lock's lease like `Lock.extend`, or a lease acquired with `lock` ("manager style").

        In the manager style, the call waits for slower servers, and restores the key on a minority of servers
        that lost it; see `redbolt.RedLock.extend`.

        Args:
            additional_time, replace_ttl: as for `Lock.extend`.
            resource: name of the lock, in the manager style.
            token: the token that `lock` returned.
            ttl_ms: new remaining time of the lease in milliseconds.

        Returns:
            True; in the manager style False if the lock was no longer held with this token.

        Raises:
            NodesUnavailable, SetupError: too few servers answered.
            LockNotOwned, LockLost: as for `Lock.extend`; not in the manager style.
            ValueError, TypeError: an argument is invalid; nothing was sent.
        """
        if is_manager_style_call(args, kwargs):
            return self._extend_by_token(*args, **kwargs)
        return super().extend(*args, **kwargs)

    async def _extend_by_token(self, resource: str | bytes, token: str | bytes, ttl_ms: int) -> bool:
        engine = loop_engine(self._lock_engine)
        return await run_async(self._extend_resource(engine, resource, token, ttl_ms), engine)
