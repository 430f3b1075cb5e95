"""A reentrant lock that is compatible with Redisson's RLock."""

from __future__ import annotations

from typing import ClassVar

from redbolt._engine.drivers import run
from redbolt._lock.redlock import QuorumLock
from redbolt._lock.sync import SyncLock
from redbolt._operations.reenter import force_unlock, hold_count
from redbolt._profile.layout import Layout
from redbolt._profile.redisson import FairLayout, FencedLayout, RedissonLayout

__all__ = ["FairLock", "FencedLock", "ReentrantLock", "ReentrantRedLock"]


class ReentrantLock(SyncLock):
    """A reentrant mutual exclusion lock on one Redis or Valkey server.

    The thread that holds the lock can acquire it again, also through another object with the same server and
    name. The lock is free after the same number of releases. The data on the server is that of Redisson's
    RLock: a hash whose key is the lock name, with one field that names the owner and holds the count. So this
    lock and Java services that use Redisson exclude each other.

    Two objects have the same server if their address (or cluster, or Sentinel service) and database number
    are equal; the login does not matter. Addresses are compared as written, so two host names of one server
    count as different, and so do different nodes of one cluster.

    A nested acquisition uses the connections of the outermost one. The longest of the nested leases applies,
    and it is renewed if any of them asks for that. After a loss, the count starts again at 1. A warning is
    logged if several tasks or requests are found to share the holding thread.

    Redisson differs in these ways. Its holder cannot re-enter through another client. It applies the latest
    of nested leases, and goes on renewing after the holding thread has ended, although nobody can then
    release the lock. Its waiters listen to the channel, whereas redbolt prefers ``CLIENT TRACKING``, which
    also reports a ``DEL``.

    Arguments not listed below are those of `Lock`, except ``fence``.

    Args:
        timeout: length of the lease in seconds, rounded up to whole milliseconds. The lease restarts whenever
            the count changes. None (the default) for 30 seconds, renewed every 10 seconds while the thread
            that holds the lock is alive (in Redisson, while the client is).
        thread_local: must be True; a reentrant lock always belongs to a thread.
        confirm_reentry: False: a nested acquire and its release are counted in this process, and send
            nothing. The lease must be valid by the local clock. Neither the lease nor ``max_hold`` restarts,
            the count on the server does not change, and a deleted key goes unnoticed until the next request.
            A nested lock that needs a longer lease, a longer ``max_hold``, or renewal of a fixed lease still
            contacts the server. Default True.

    Raises:
        ValueError, TypeError: an argument is invalid; no command is sent.
        ImportError: the requested engine is not installed.
    """

    _layout_type: ClassVar[type[Layout]] = RedissonLayout

    hold_count = hold_count

    def force_unlock(self) -> bool:
        """Release the lock regardless of its holder, and wake the waiters. The holder is not notified.

        Returns:
            Whether the lock was held. A key of another type is not changed.

        Raises:
            NodesUnavailable, SetupError: the node did not reply, or is not set up for locks.
        """
        engine = self._lock_engine
        return run(force_unlock(self, engine, self._current_caller()), engine)


class FencedLock(ReentrantLock):
    """A `ReentrantLock` whose property `fence` gives each holder a higher number than all holders before it.

    Pass the number on with each write, and have the recipient refuse a lower one than it has seen. So a
    holder that was paused for longer than its lease cannot overwrite the next holder's data. A lock that its
    holder acquires again keeps its number. The data on the server is that of Redisson's RFencedLock.

    The arguments and errors are those of `ReentrantLock`.

    Each holder must get its number from the server, so the lock is never handed off within the process.
    """

    _layout_type = FencedLayout


class FairLock(ReentrantLock):
    """A `ReentrantLock` that threads and processes get in the order in which they asked for it.

    The queue is on the server. A waiter that dies delays the others by 3 seconds at most. One that is paused
    for more than 1.5 seconds may have to rejoin the queue at the back. The data is that of Redisson's
    RFairLock. The order holds only if all clients of the name use a fair lock.

    The arguments and errors are those of `ReentrantLock`. The lock is never handed off within the process, so
    ``max_handoffs`` and ``local_queue`` have no effect.

    Each waiter is notified on its own channel, or polls if it may not ``SUBSCRIBE``. In each process or event
    loop only the first two listen, and the places of the others are confirmed together every 1.5 seconds. So
    the cost of passing the lock on does not depend on the number of waiters. Several waiters that die
    together cause no longer a delay than one.
    """

    _layout_type = FairLayout


class ReentrantRedLock(QuorumLock, ReentrantLock):
    """A `ReentrantLock` on a quorum of independent servers: the thread that holds it can acquire it again,
    and it survives the loss of a minority. On each server the data is that of Redisson's RLock.

    It has no manager style, so ``retry_count`` and ``retry_delay`` only cause a warning: use ``retry``.

    Arguments not listed below are those of `RedLock`, except ``fence``. For ``thread_local`` and
    ``confirm_reentry``, see `ReentrantLock`.

    Args:
        clients: the nodes, as for `RedLock`.
        name: name of the lock.

    Raises:
        ValueError, TypeError: an argument is invalid; no command is sent.
        ImportError: the requested engine is not installed.
    """
