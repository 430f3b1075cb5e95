"""Locks on plain keys: `Lock` on one node, `RedLock` on a quorum of several."""

from __future__ import annotations

from typing import Any, Self, overload

from redbolt._base.arguments import Seconds
from redbolt._engine.drivers import run
from redbolt._lock.redlock import Grant, QuorumLock, grant, is_resource
from redbolt._lock.resumed import Resumed, keep_resume_of_mixin
from redbolt._lock.sync import SyncLock
from redbolt._operations.by_key import acquire_key_in_thread

__all__ = ["Grant", "Lock", "RedLock"]


class Lock(SyncLock):
    """A mutual exclusion lock on one Redis or Valkey server, with a lease.

        import redbolt

        with redbolt.Lock("redis://localhost:6379", "lock:order:17"):  # or pass a redis-py client
            print("only one holder at a time gets here")

    The key is exactly ``prefix + name``, and its value is a random token. redis-py, redlock-py, redsync and
    node-redlock use the same layout, so their locks and this one exclude one another.

    You can assign to ``blocking``, ``blocking_timeout``, ``raise_on_release_error`` and ``retry`` later, and
    add attributes of your own. Assigning to another option, such as ``prefix``, logs a warning; a new
    ``name``, ``timeout``, ``sleep``, ``thread_local``, ``waiting`` or ``fence`` raises AttributeError. A lock
    can be pickled while it is not held.

    A ``with`` block is recognized by its stack frame, or in code compiled with Cython by its thread or task.
    If a compiled generator can move to another thread or task inside a block, give that block its own lock
    object, or enter the lock through a ``contextlib.ExitStack``.

    Args:
        client: the node: a URL (``redis://``, ``rediss://``, ``unix://``, ``sentinel://``, ``cluster://``), a
            ``redis.Redis`` or ``valkey.Valkey`` whose settings are copied, or a `Node`.
        name: name of the lock.
        timeout: length of the lease in seconds, rounded up to whole milliseconds. Such a lease is not renewed
            unless you pass ``renew=True``. None (the default): a lease of 30 seconds, which is renewed every
            10 seconds while the holder lives. A lease must be longer than the margin for clock drift.
        sleep: longest pause in seconds between two attempts of a waiting `acquire`, if the server cannot
            report a release. Default 0.1.
        blocking: whether `acquire` waits while the lock is taken. Default True.
        blocking_timeout: maximum wait in seconds. None (the default): no limit; 0: one attempt. After
            that time `acquire` returns False, and a ``with`` statement raises `LockTimeout`.
        thread_local: True (the default): a lease belongs to the thread that acquired it, and no other thread
            can release it. False: the object has one current lease, which any thread may release.
        raise_on_release_error: False: the end of a ``with`` block logs a failed release instead of raising
            the error. Default True.
        confirm_release: False: a release is sent, and the caller does not wait for the reply. A loss that
            only this reply shows is logged, and reported to ``on_lost`` and to observers. Default True.
        confirm_reentry: only for reentrant locks; see `ReentrantLock`. Default True.
        prefix: prepended to the name to form the key, to keep locks apart from data. It replaces a prefix
            given to `connect`. Default: none.
        retry: a `Retry` that sets the number of attempts and the pauses between them; replaces ``sleep``.
        node_timeout: seconds that a node may take to answer. Default: the client's socket timeout, at most 1;
            up to 3 for a TLS connection that is new or distant.
        engine: ``"native"`` or ``"pure"`` forces an engine. None (the default): the best one installed.
        max_handoffs: how many times in a row the lock is handed off from one waiter of this process to the
            next. Then it is released, so that other processes can acquire it. Default 16; 0: never hand off.
        local_queue: True (the default): the waiters of this process form one queue, and only the first of
            them contacts the servers. False: each waiter tries for itself, and the lock is not handed off.
        waiting: ``"queue"``, ``"tracking"``, ``"channel"`` or ``"polling"`` forces a way of waiting. None
            (the default): the first of these that the server supports. See the property `waiting`.
        renew: whether the lease is renewed while it is held. None (the default): only without a ``timeout``.
            Renewal ends with the release, with the lock object, with the thread that holds the lock (if
            ``thread_local``), and with the process.
        max_hold: seconds after which renewal stops and the lease is lost, in case the holder hangs. At least
            ``timeout``; without one, the lease is shortened to fit. None (the default): no limit.
        on_lost: called once as ``on_lost(lease, reason)``, in a thread of its own, when a lease is lost while
            it is held. For a renewed lease, the call comes before the lease runs out; for a fixed lease, when
            it runs out. Default: none.
        restart_grace: for servers that lose their data when they restart. For this many seconds after its
            start, a server can refuse a lock but not grant one. Choose at least the longest lease that any
            client uses on these servers. Costs one query on each new connection. None (the default): a
            restarted server can grant locks at once. A value below this lock's lease is invalid. Renewals and
            extensions are not delayed, because they count only the servers that still have the key.
        fence: whether `fence` gives each holder a number that is higher than those of all earlier holders.
            The lock is then not handed off. Default False.
        replicas: how many replicas of the server have to confirm that the lock is taken, so that the lock
            survives a failover to one of them. If fewer confirm, the lock is not acquired. They also confirm
            the data of a transaction. The lock is then not handed off. Default 0.
        replica_timeout: seconds that the replicas may take to confirm. Default 0.1, with ``replica_fsync`` 2.
        replica_fsync: whether the replicas must also have written the change to disk. Needs Redis or Valkey
            7.2. Default False.

    Raises:
        ValueError, TypeError: an argument is invalid; nothing is sent.
        ImportError: the forced engine is not installed.
    """

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        keep_resume_of_mixin(cls, Lock)

    def resume(self, token: str | bytes) -> Resumed[Self]:
        """Return a context manager that takes over the lock from whoever has acquired it with this token.

            with lock.resume(token):
                ...

        The server exchanges the token for a new one in one step. So the lock is never free in between, and of
        several callers with the same token only one enters; on a `RedLock`, rivals may all be refused. From
        then on it is a usual block, with the options of this lock. Nothing waits.

        Args:
            token: from `Locker.acquire` or `RedLock.lock`, or ``local.token`` of a lock of redis-py.

        Raises:
            LockNotOwned: the token has expired, was used already, or is wrong. The lock stays as it is,
                unless rivals have split the servers of a `RedLock`: if all are refused, it may be left free.
            NodesUnavailable, SetupError: no quorum has answered. If the exchange was executed, the lock is
                released; otherwise the token stays valid.
            ValueError, TypeError: the token is empty, or None; nothing was sent.
        """
        return Resumed(self, token)


class RedLock(QuorumLock, Lock):
    """A mutual exclusion lock on a quorum of independent Redis or Valkey servers.

        import redbolt

        with redbolt.RedLock(["redis://a", "redis://b", "redis://c"], "lock:order:17"):
            print("at least two of the three servers agree")

    A majority grants the lock, so it survives the loss of a minority. The source of the algorithm is
    https://redis.io/docs/latest/develop/use/patterns/distributed-locks/. Each command is sent to all nodes at
    once, and the call returns as soon as a quorum has answered.

    There are two ways to use the object. With a name, it works like `Lock`. In the "manager style" it needs
    no name: you pass the name of a resource to each call of `lock`, `unlock` and `extend`.

    An object with a name supports both ways, and their locks exclude one another. Listing a server twice is
    an error.

    ``retry_count`` and ``retry_delay`` are for the manager style. It also follows ``prefix``, ``quorum``,
    ``node_timeout``, ``engine``, ``clock_drift_factor``, ``restart_grace`` and the options for replicas. The
    others are for the lock with a name. An option that a style cannot follow causes one warning in the log.

    Without a ``node_timeout``, a short limit applies to the remaining servers when the answers of a quorum
    are split, and to the server with the queue of waiters while a majority of the others is available. It is
    at least 50 ms, and follows from the time that a majority has recently taken to answer:

    - The first request of a process, and each renewal, get the maximum.
    - A request that has to connect, or to check an idle connection, gets 12 times that time plus a quarter of
      the maximum.
    - Any other request gets 5 times that time.

    The maximum is 1 second. With TLS, Sentinel, a cluster or a custom connection class, it is a quarter of
    ``timeout``, within 1 to 3 seconds. A limit above a second also applies before a quorum has answered.

    Arguments not listed below are those of `Lock`.

    Args:
        clients: the nodes: a sequence of URLs, ``redis.Redis`` clients or `Node` objects; an odd number is
            best.
        name: name of the lock; None (the default): only the manager style can be used.
        node_timeout: seconds that a node may take to answer. Default: as for `Lock`, but only 0.05 more
            once a quorum has answered, if the nodes are near. A node that takes longer is left out until it
            answers.
        quorum: how many nodes must agree; at least a majority, which is the default.
        retry_count: how many attempts `lock` makes in all. Default 3.
        retry_delay: seconds between two attempts of `lock`. Default 0.2.
        clock_drift_factor: how far the clocks may drift apart, as a fraction of the lease. Default 0.01.

    Raises:
        ValueError, TypeError: an argument is invalid; nothing is sent.
        ImportError: the forced engine is not installed.
    """

    def lock(self, resource: str | bytes, ttl_ms: int) -> Grant:
        """Acquire the lock on a resource. The object does not store the token: keep it for `unlock`.

        It makes up to ``retry_count`` attempts, but none after a `SetupError`.

        Args:
            resource: name of the lock.
            ttl_ms: length of the lease in milliseconds.

        Returns:
            A dictionary that is true if the lock was granted; see `Grant`.

        Raises:
            NodesUnavailable, SetupError: the last attempt reached no quorum of nodes.
            ValueError, TypeError: an argument is invalid; nothing was sent.
        """
        spec = self._resource_spec(resource, ttl_ms)
        return acquire_key_in_thread(self._lock_engine, spec, self._manager_retry, None, grant)

    def unlock(self, resource: str | bytes, token: str | bytes) -> bool:
        """Release the lock on a resource.

        Args:
            resource: name of the lock.
            token: the token that `lock` returned, or the value that another library has set.

        Returns:
            Whether the lock was held with this token. A lock with another token is not released.

        Raises:
            ReleaseUnconfirmed: no quorum of nodes confirmed the release in time. Call `unlock` again.
            ValueError, TypeError: an argument is invalid; nothing was sent.
        """
        engine = self._lock_engine
        return run(self._by_key.release(engine, resource, token), engine)

    @overload
    def extend(self, additional_time: Seconds, replace_ttl: bool = False) -> bool: ...

    @overload
    def extend(self, resource: str | bytes, token: str | bytes, ttl_ms: int) -> bool: ...

    def extend(self, *args: Any, **kwargs: Any) -> bool:
        """Extend the lease of this object, as `Lock.extend` does, or in the manager style that of a resource.

        Args:
            additional_time, replace_ttl: as for `Lock.extend`.
            resource: in the manager style, the name of the lock.
            token: the token that `lock` returned.
            ttl_ms: the new remaining time of the lease in milliseconds.

        Returns:
            True. In the manager style, False if the lock was no longer held with this token.

        Raises:
            NodesUnavailable, SetupError: too few nodes answered.
            LockNotOwned, LockLost: as for `Lock.extend`; never in the manager style.
            ValueError, TypeError: an argument is invalid; nothing was sent.
        """
        engine = self._lock_engine
        if is_resource(args, kwargs):
            return run(self._extend_resource(engine, *args, **kwargs), engine)
        return super().extend(*args, **kwargs)
