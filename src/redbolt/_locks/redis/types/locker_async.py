"""Locks by key for asyncio: acquire returns a token, which is needed to release or extend the lock."""

from __future__ import annotations

from redbolt._base.arguments import Seconds, lease_ms
from redbolt._locks.redis.operations.by_key import acquire_key
from redbolt._locks.redis.profile.options import DRIFT_FACTOR
from redbolt._locks.redis.types.locker import _DEFAULT_TRIES, Keys, token_of
from redbolt._redis.engine.drivers import run_async
from redbolt._redis.engine.event_loop import loop_engine

__all__ = ["Locker"]


class Locker(Keys):
    """Acquires and releases locks by key, for asyncio, and stores no tokens; see `redbolt.Locker`.

    Args:
        client: the server or cluster (a URL, a client, a `Node`), or a sequence of servers of which a
            majority must agree, as for `RedLock`.
        prefix, node_timeout, engine, restart_grace, replicas: as for `redbolt.Locker`.

    Raises:
        ValueError, TypeError: an argument is invalid; nothing is sent.
        ImportError: the requested engine is not installed.
    """

    _blocks_threads = False

    async def acquire(
        self,
        key: str | bytes,
        timeout: Seconds = 30,
        retry_times: int = _DEFAULT_TRIES,
        retry_delay: Seconds = 0.1,
        *,
        blocking_timeout: Seconds | None = None,
    ) -> str | None:
        """Acquire the lock on a key.

        Args:
            key: name of the lock.
            timeout: length of the lease in seconds, default 30; rounded up to whole milliseconds.
            retry_times: total number of attempts. Default 3; with ``blocking_timeout``, no limit.
            retry_delay: seconds between two attempts, default 0.1.
            blocking_timeout: maximum wait in seconds. Default None: only ``retry_times`` limits the wait.

        Returns:
            The token, or None if another client held the lock on every attempt.

        Raises:
            NodesUnavailable, SetupError: the last attempt reached no quorum of servers.
            ValueError, TypeError: an argument is invalid; nothing was sent.
        """
        spec, retry, max_wait = self._acquire_arguments(
            key, timeout, retry_times, retry_delay, blocking_timeout
        )
        engine = self._engine_for(key)
        sender = loop_engine(engine)
        return token_of(await run_async(acquire_key(engine, sender, spec, retry, max_wait, []), sender))

    async def release(self, key: str | bytes, token: str | bytes) -> bool:
        """Release the lock on a key.

        Args:
            key: name of the lock.
            token: the token that `acquire` returned, or the value that another library has set.

        Returns:
            Whether the lock was held with this token. A lock with another token is not released.

        Raises:
            ReleaseUnconfirmed: no quorum of servers confirmed the release in time; it is safe to call again.
            ValueError, TypeError: an argument is invalid; nothing was sent.
        """
        engine = loop_engine(self._engine_for(key))
        return await run_async(self._by_key.release(engine, key, token), engine)

    async def extend(self, key: str | bytes, token: str | bytes, seconds: Seconds) -> bool:
        """Set the remaining TTL of the lock on a key.

        Like `redbolt.Locker.extend`, the call waits for slower servers, and restores the key on a minority of
        servers that lost it.

        Args:
            key: name of the lock.
            token: the token that `acquire` returned.
            seconds: new remaining time in seconds.

        Returns:
            Whether the lock was still held with this token; a lease that has ended is not extended.

        Raises:
            NodesUnavailable, SetupError: too few servers answered.
            ValueError, TypeError: an argument is invalid; nothing was sent.
        """
        engine = loop_engine(self._engine_for(key))
        length_ms = lease_ms(seconds, DRIFT_FACTOR, "seconds")
        return await run_async(self._by_key.extend(engine, key, token, length_ms), engine)
