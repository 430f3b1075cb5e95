"""Locks stored as Redis string keys: `Lock` on one server, `RedLock` on a quorum of servers.

This module defines the public classes. The algorithm is implemented in:

- Uncontended acquire and release: ``_locks/redis/operations/steps.py`` (native engine: ``_core/steps.pxi``).
- Sending commands and counting votes: ``_redis/pure/engine.py`` (native engine: ``_core/request.pxi``).
- Waiting, for both engines: ``_locks/redis/operations/acquire.py`` and ``_locks/redis/waiting/wait_loop.py``.

See ``_locks/redis/base/redlock.py`` for the Redlock-specific parts, and ``docs/internals/how-it-works.md``
for each step.
"""

from __future__ import annotations

from typing import Any, Self, overload

from redbolt._base.arguments import Seconds
from redbolt._locks.redis.base.redlock import Grant, QuorumLock, is_manager_style_call, make_grant
from redbolt._locks.redis.base.resumed import Resumed, keep_resume_of_mixin
from redbolt._locks.redis.base.sync import SyncLock
from redbolt._locks.redis.operations.by_key import acquire_key_in_thread
from redbolt._redis.engine.drivers import run

__all__ = ["Grant", "Lock", "RedLock"]


class Lock(SyncLock):
    """A mutual exclusion lock on one Redis or Valkey server, with a lease.

        import redbolt

        with redbolt.Lock("redis://localhost:6379", "lock:order:17"):  # or pass a redis-py client
            print("only one holder at a time gets here")

    The key is exactly ``prefix + name``, and its value is a random token. redis-py, redlock-py, redsync and
    node-redlock use the same layout, so their locks and this one exclude one another.

    You can change ``blocking``, ``blocking_timeout``, ``raise_on_release_error`` and ``retry`` after
    construction, and add custom attributes. Changing ``name``, ``timeout``, ``sleep``, ``thread_local``,
    ``waiting`` or ``fence`` raises AttributeError. Assigning to any other option, such as ``prefix``, logs a
    warning. A lock can be pickled while it is not held.

    The lock matches the exit of a ``with`` block to its entry by the stack frame. In code compiled with
    Cython, it uses the current thread or task instead. If a compiled generator can move to another thread or
    task inside a block, give that block its own lock object, or enter the lock through a
    ``contextlib.ExitStack``.

    Args:
        client: the server: a URL (``redis://``, ``rediss://``, ``unix://``, ``sentinel://``, ``cluster://``),
            a ``redis.Redis`` or ``valkey.Valkey`` whose settings are copied, or a `Node`.
        name: name of the lock.
        timeout: lease duration in seconds, rounded up to whole milliseconds. The lease is not renewed unless
            you pass ``renew=True``. None (the default): a 30-second lease that is renewed every 10 seconds
            while the holder is alive. The duration must exceed the clock drift margin.
        sleep: maximum polling interval in seconds for a blocking `acquire`, used if the server cannot send
            release notifications. Default 0.1.
        blocking: whether `acquire` waits while another caller holds the lock. Default True.
        blocking_timeout: maximum wait in seconds. None (the default): no limit; 0: one attempt. After
            that time `acquire` returns False, and a ``with`` statement raises `LockTimeout`.
        thread_local: True (the default): a lease belongs to the thread that acquired it, and no other thread
            can release it. False: the object has one current lease, which any thread may release.
        raise_on_release_error: False: the end of a ``with`` block logs a failed release instead of raising
            the error. Default True.
        confirm_release: False: send the release without waiting for the reply. If the reply shows that the
            lock was lost, the loss is logged and reported to ``on_lost`` and to observers. Default True.
        confirm_reentry: only for reentrant locks; see `ReentrantLock`. The setting of the inner (re-entering)
            lock object applies. Default True.
        prefix: prepended to the name to form the key, to keep locks apart from data. It replaces a prefix
            given to `connect`. Default: none.
        retry: a `Retry` that sets the number of attempts and the backoff; overrides ``sleep``.
        node_timeout: seconds to wait for a server's reply. Default: the client's socket timeout, capped at 1
            second, or at up to 3 seconds for a new or high-latency TLS connection.
        engine: ``"native"`` or ``"pure"`` forces an engine. None (the default): the best one installed.
        max_handoffs: maximum number of consecutive hand-offs between waiters in this process. The lock is
            then released, so that other processes can acquire it. Default 16; 0 disables hand-offs. If other
            processes are waiting, a caller that arrives during this process's turn gets a hand-off only in
            the turn's first 16 ms; a value above 16 removes that limit.
        local_queue: True (the default): waiters in this process share a queue, and only the first waiter
            contacts the servers. False: each waiter retries independently, and hand-offs are disabled.
        waiting: ``"queue"``, ``"tracking"`` or ``"polling"`` forces a waiting mechanism. None (the default):
            the first of these that the server supports. Lock types that publish their releases, such as
            `ReentrantLock`, also accept ``"channel"``. See the `waiting` property.
        renew: whether the lease is renewed while it is held. None (the default): only without a ``timeout``.
            Renewal stops when the lock is released, the lock object is garbage collected, the holding thread
            ends (if ``thread_local``), or the process exits.
        max_hold: seconds after which renewal stops and the lease is lost, in case the holder hangs. Must be
            at least ``timeout``; the default lease is shortened to fit. None (the default): no limit.
        on_lost: called once as ``on_lost(lease, reason)``, in a separate thread, when a held lease is lost.
            The callback runs before a renewed lease expires, or when a fixed lease expires. Default: none.
        restart_grace: grace period in seconds for servers that lose their data on restart. For this long
            after startup, a server can refuse a lock but not grant it. Use at least the longest lease of any
            client of these servers; a value below this lock's lease is invalid. Costs one query per new
            connection. Renewals and extensions are not delayed, because they count only the servers that
            still have the key. None (the default): a restarted server can grant locks immediately.
        fence: whether each holder gets a strictly increasing fencing token; see the `fence` property.
            Disables hand-offs. Default False.
        replicas: how many replicas must confirm an acquire, extension, renewal or transaction, so that
            it survives a failover. None (the default): all that are online, on a single server. A replica
            that dies then delays calls for about two seconds. 0: none. With a higher number, the call fails
            if fewer confirm it, and hand-offs are disabled.
        replica_timeout: seconds to wait for that number of replicas. Default 0.1, or 2 with
            ``replica_fsync``.
        replica_fsync: whether the replicas must also have written the change to disk. Needs Redis or Valkey
            7.2. Default False.

    Raises:
        ValueError, TypeError: an argument is invalid; nothing is sent.
        ImportError: the requested engine is not installed.
    """

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        keep_resume_of_mixin(cls, Lock)

    def resume(self, token: str | bytes) -> Resumed[Self]:
        """Return a context manager that takes over a lock that was acquired elsewhere with ``token``.

            with lock.resume(token):
                ...

        The server replaces the token atomically, so the lock is never free in between. If several callers
        pass the same token, only one succeeds; on a `RedLock`, all of them may be refused. The block then
        behaves like a normal ``with`` block on this lock. The caller never waits for the lock.

        Args:
            token: a token from `Locker.acquire` or `RedLock.lock`, or a redis-py lock's ``local.token``.

        Raises:
            LockNotOwned: the token is expired, already used, or wrong. The lock is unchanged, except that a
                `RedLock` may be left free if a split vote refuses all contenders.
            NodesUnavailable, SetupError: no quorum of servers replied. If the token was replaced, the lock is
                released; otherwise the token stays valid.
            ValueError, TypeError: the token is empty, or None; nothing was sent.
        """
        return Resumed(self, token)


class RedLock(QuorumLock, Lock):
    """A mutual exclusion lock on a quorum of independent Redis or Valkey servers.

        import redbolt

        with redbolt.RedLock(["redis://a", "redis://b", "redis://c"], "lock:order:17"):
            print("at least two of the three servers agree")

    A majority of the servers must grant the lock, so a minority may fail. The algorithm is described at
    https://redis.io/docs/latest/develop/use/patterns/distributed-locks/. Each command is sent to all servers
    in parallel, and the call returns as soon as a quorum replies.

    There are two ways to use the object. With a name, it works like `Lock`. In the "manager style" it needs
    no name: you pass the name of a resource to each call of `lock`, `unlock` and `extend`.

    A named `RedLock` supports both styles, and locks on the same key exclude each other across styles.
    Listing a server twice is an error.

    ``retry_count`` and ``retry_delay`` apply only to the manager style. ``prefix``, ``quorum``,
    ``node_timeout``, ``engine``, ``clock_drift_factor``, ``restart_grace`` and the replica options apply to
    both styles. All other options apply only to a named lock. A warning is logged once for an ignored option.

    If ``node_timeout`` is not set, a short adaptive timeout applies to:

    - servers that have not replied, once a quorum has replied with a split vote;
    - the server that stores the wait queue, if a majority is available without it.

    This timeout is at least 50 ms, and is based on the recent latency of a majority of the servers:

    - The first request of a process, and every renewal, use the maximum timeout.
    - A request that must connect, or check an idle connection, uses 12 times the latency plus a quarter of
      the maximum.
    - Any other request uses 5 times the latency.

    The maximum is 1 second. With TLS, Sentinel, a cluster or a custom connection class, it is a quarter of
    ``timeout``, clamped to 1 to 3 seconds. A timeout above 1 second also applies before a quorum has replied.

    Arguments not listed below are those of `Lock`.

    Args:
        clients: the servers: a sequence of URLs, ``redis.Redis`` clients or `Node` objects; an odd number is
            best.
        name: name of the lock; None (the default): only the manager style can be used.
        node_timeout: seconds to wait for a server's reply. Default: as for `Lock`, but once a quorum has
            replied, the remaining servers get only another 0.05 seconds on a low-latency network. A server
            that times out is skipped until it replies.
        quorum: how many servers must agree; at least a majority, which is the default.
        retry_count: total number of attempts that `lock` makes. Default 3.
        retry_delay: seconds between two attempts of `lock`. Default 0.2.
        clock_drift_factor: how far the clocks may drift apart, as a fraction of the lease. Default 0.01.

    Raises:
        ValueError, TypeError: an argument is invalid; nothing is sent.
        ImportError: the requested engine is not installed.
    """

    def lock(self, resource: str | bytes, ttl_ms: int) -> Grant:
        """Acquire the lock on a resource. The object does not store the token: keep it for `unlock`.

        Makes up to ``retry_count`` attempts. A `SetupError` is not retried.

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
        return acquire_key_in_thread(self._lock_engine, spec, self._manager_retry, None, make_grant)

    def unlock(self, resource: str | bytes, token: str | bytes) -> bool:
        """Release the lock on a resource.

        Args:
            resource: name of the lock.
            token: the token that `lock` returned, or the value that another library has set.

        Returns:
            Whether the lock was held with this token. A lock with another token is not released.

        Raises:
            ReleaseUnconfirmed: no quorum of servers confirmed the release in time. Call `unlock` again.
            ValueError, TypeError: an argument is invalid; nothing was sent.
        """
        engine = self._lock_engine
        return run(self._by_key.release(engine, resource, token), engine)

    @overload
    def extend(self, additional_time: Seconds, replace_ttl: bool = False) -> bool: ...

    @overload
    def extend(self, resource: str | bytes, token: str | bytes, ttl_ms: int) -> bool: ...

    def extend(self, *args: Any, **kwargs: Any) -> bool:
        """Extend this lock's lease like `Lock.extend`, or a lease acquired with `lock` ("manager style").

        In the manager style, the call also waits for servers that are slower than the quorum, unless the node
        timeout exceeds half of the new TTL. If a quorum still has the token, the key is restored on available
        servers that lost it, for example in a restart.

        Args:
            additional_time, replace_ttl: as for `Lock.extend`.
            resource: in the manager style, the name of the lock.
            token: the token that `lock` returned.
            ttl_ms: the new remaining time of the lease in milliseconds.

        Returns:
            True. In the manager style, False if the lock was no longer held with this token.

        Raises:
            NodesUnavailable, SetupError: too few servers answered.
            LockNotOwned, LockLost: as for `Lock.extend`; never in the manager style.
            ValueError, TypeError: an argument is invalid; nothing was sent.
        """
        engine = self._lock_engine
        if is_manager_style_call(args, kwargs):
            return run(self._extend_resource(engine, *args, **kwargs), engine)
        return super().extend(*args, **kwargs)
