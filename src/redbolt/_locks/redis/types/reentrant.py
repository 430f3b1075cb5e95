"""Reentrant locks that are compatible with Redisson's RLock.

This module defines the public classes. The algorithm is implemented in:

- Outermost acquire and release: ``_locks/redis/operations/steps.py`` (native engine: ``_core/steps.pxi``).
- Nested acquire and release, for both engines: ``_locks/redis/operations/reenter.py``.
- Data layout and choice of Lua scripts, for both engines: ``_locks/redis/profile/redisson.py``.

Requests and waiting work as for `Lock`; see ``lock.py`` and ``docs/internals/how-it-works.md``.
"""

from __future__ import annotations

from typing import ClassVar

from redbolt._locks.redis.base.redlock import QuorumLock
from redbolt._locks.redis.base.sync import SyncLock
from redbolt._locks.redis.operations.force_unlock import force_unlock
from redbolt._locks.redis.operations.reenter import hold_count
from redbolt._locks.redis.profile.layout import Layout
from redbolt._locks.redis.profile.redisson import FairLayout, FencedLayout, RedissonLayout
from redbolt._redis.engine.drivers import run

__all__ = ["FairLock", "FencedLock", "ReentrantLock", "ReentrantRedLock"]


class ReentrantLock(SyncLock):
    """A reentrant mutual exclusion lock on one Redis or Valkey server.

    The holding thread can acquire the lock again, even through another lock object with the same server and
    name. Each acquire needs a matching release. The lock uses the data layout of Redisson's RLock: a hash
    stored under the lock name, with one field that maps the owner to the hold count. This lock and Redisson
    locks in Java services therefore exclude each other.

    Two lock objects use the same server if their address (or cluster, or Sentinel service) and database
    number are equal; credentials are ignored. Addresses are compared literally, so two host names for one
    server count as different servers, as do two nodes of one cluster.

    A nested acquisition uses the connections of the outermost acquisition. The longest nested lease applies,
    and is renewed if any of the nested locks enables renewal. After the lock is lost, the hold count restarts
    at 1. A warning is logged if several tasks or requests are found to share the holding thread.

    Redisson behaves differently in these ways:

    - A holder cannot re-enter through another client.
    - The most recent nested lease applies.
    - Renewal continues after the holding thread ends, although nobody can then release the lock.
    - Waiters subscribe to a channel. redbolt prefers ``CLIENT TRACKING``, which also reports a ``DEL``.

    Arguments not listed below are those of `Lock`, except ``fence``.

    Args:
        timeout: lease duration in seconds, rounded up to whole milliseconds. The lease restarts whenever the
            hold count changes. None (the default): 30 seconds, renewed every 10 seconds while the holding
            thread is alive (in Redisson, while the client is alive).
        thread_local: must be True; a reentrant lock always belongs to a thread.
        confirm_reentry: False: a nested acquire and its release are counted in this process, and send
            nothing. The lease must be valid by the local clock. Neither the lease nor ``max_hold`` restarts,
            the count on the server does not change, and a deleted key goes unnoticed until the next request.
            A nested lock that needs a longer lease, a longer ``max_hold``, or renewal of a fixed lease still
            contacts the server. The setting of the inner (re-entering) lock object applies. Default True.

    Raises:
        ValueError, TypeError: an argument is invalid; no command is sent.
        ImportError: the requested engine is not installed.
    """

    _layout_type: ClassVar[type[Layout]] = RedissonLayout

    hold_count = hold_count

    def force_unlock(self) -> bool:
        """Release the lock regardless of its holder, and wake the waiters. The holder is not notified.

        On several servers, the call also deletes any keys that the holder's lease renewal recreates in the
        meantime. If a server does not answer, that check takes an additional ``node_timeout``.

        Returns:
            Whether the lock was held. A key of another type is not changed.

        Raises:
            NodesUnavailable, SetupError: the server did not reply, or is not set up for locks.
            LockError: the holder keeps recreating the deleted keys.
        """
        engine = self._lock_engine
        return run(force_unlock(self, engine, self._current_caller()), engine)


class FencedLock(ReentrantLock):
    """A `ReentrantLock` that gives each holder a strictly increasing fencing token in `fence`.

    Send the number with each write, and have the recipient reject numbers below the highest it has seen. A
    holder that was paused for longer than its lease then cannot overwrite the next holder's data. Re-entering
    the lock does not change the number. The lock uses the data layout of Redisson's RFencedLock.

    The arguments and errors are those of `ReentrantLock`.

    Each holder must get its number from the server, so the lock is never handed off within the process.
    """

    _layout_type = FencedLayout


class FairLock(ReentrantLock):
    """A `ReentrantLock` that is granted to threads and processes in first-come, first-served order.

    The queue is stored on the server. A crashed waiter delays the others by at most 3 seconds. A waiter that
    is paused for more than 1.5 seconds may have to rejoin at the back of the queue. The lock uses the data
    layout of Redisson's RFairLock. The order is guaranteed only if all clients use a fair lock for this name.

    The arguments and errors are those of `ReentrantLock`. The lock is never handed off within the process, so
    ``max_handoffs`` and ``local_queue`` have no effect.

    Each waiter is notified on its own channel, or polls if ``SUBSCRIBE`` is not permitted. Only the first two
    waiters in each process or event loop subscribe; the other queue entries are refreshed together every 1.5
    seconds. The cost of passing the lock on is therefore independent of the number of waiters. If several
    waiters crash together, their delays do not add up.
    """

    _layout_type = FairLayout


class ReentrantRedLock(QuorumLock, ReentrantLock):
    """A `ReentrantLock` on a quorum of independent servers.

    The holding thread can acquire the lock again, and a minority of the servers may fail. Each server uses
    the data layout of Redisson's RLock.

    Unlike `RedLock`, this class has no per-resource ``lock`` and ``unlock`` methods, so ``retry_count`` and
    ``retry_delay`` only log a warning; use ``retry``.

    Arguments not listed below are those of `RedLock`, except ``fence``. For ``thread_local`` and
    ``confirm_reentry``, see `ReentrantLock`.

    Args:
        clients: the servers, as for `RedLock`.
        name: name of the lock.

    Raises:
        ValueError, TypeError: an argument is invalid; no command is sent.
        ImportError: the requested engine is not installed.
    """
