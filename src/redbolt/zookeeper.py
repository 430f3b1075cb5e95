"""Locks on ZooKeeper with the methods of `redbolt.Lock`, for threads. Needs the extra ``zookeeper``.

    import redbolt.zookeeper

    lock = redbolt.zookeeper.Lock("zk://host:2181,other:2181", "order:17")
    with lock:
        ...

A lock belongs to the session of its process: it is free when the process ends, and lost when the servers have
not heard from the process for the session timeout. Waiters get it in order of arrival.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from types import TracebackType
from typing import Any, ClassVar, Generic, Self, TypeVar, Unpack, cast

from redbolt._base.arguments import Seconds, seconds
from redbolt._base.clock import now_ns
from redbolt._base.signatures import lists_options
from redbolt._connected_calls import WithDecorators, distinct_names, leader_method
from redbolt._holders.blocks import anchor_of_block
from redbolt._holders.callers import calling_thread
from redbolt._holders.calls import Calls, make_calls
from redbolt._holders.labels import Holder
from redbolt._profile.keywords import ZooKeeperConnectKeywords, ZooKeeperKeywords, ZooKeeperMemberKeywords
from redbolt._profile.options import waiting_of_several, with_timeout
from redbolt._zookeeper.address import ServersLike, read_address
from redbolt._zookeeper.base import PermitsBase, ReadWriteBase
from redbolt._zookeeper.holding import SessionLock, hold_count
from redbolt._zookeeper.multi import MultiBase
from redbolt._zookeeper.recipe import Contender
from redbolt._zookeeper.session import close_sessions as close
from redbolt.election import leader
from redbolt.lease import Loss

__all__ = [
    "Lock",
    "Lost",
    "MultiLock",
    "ReadWriteLock",
    "ReentrantLock",
    "Semaphore",
    "Servers",
    "close",
    "connect",
]


class Lost(Loss):
    """Whether a lock was lost, and why; see `redbolt.Lock.lost`."""

    def __init__(self, contender: Contender | None) -> None:
        self._contender = contender

    @property
    def reason(self) -> str:
        """Why it was lost; empty if it was not."""
        return "" if self._contender is None else self._contender.reason

    def wait(self, timeout: Seconds | None = None) -> bool:
        """Wait until the lock is lost (True), or until it is released or the timeout expires (False)."""
        for pause in self._pauses(timeout):
            assert self._contender is not None
            self._contender.over.wait(pause)
        return self.is_set()

    def _expiry_ns(self) -> int | None:
        contender = self._contender
        return None if contender is None or contender.ended else contender.valid_until_ns()

    def _pauses(self, timeout: Seconds | None) -> Iterator[float]:
        """`_wake_times` as seconds to sleep. They are short, because the end of a session wakes nobody."""
        for end_ns in self._wake_times(None if timeout is None else seconds(timeout, "timeout", zero=True)):
            yield min(0.2, max(0.001, (end_ns - now_ns()) / 1e9))


class _WithBlocks:
    __slots__ = ()

    _entering: Callable[..., Calls]

    def __enter__(self) -> Self:
        make_calls(self._entering(anchor_of_block()))
        return self

    def __exit__(
        self: Any,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        make_calls(self._exiting(anchor_of_block(), error))


class Lock(SessionLock, _WithBlocks):
    """A mutual exclusion lock on ZooKeeper.

    Args:
        servers: ``zk://host:2181,other:2181``, with ``/folder`` after it for a chroot, and
            ``user:password@`` before it if the servers require a login (the scheme ``digest``).
            ``zks://`` uses TLS. Or a ``KazooClient``, whose settings are used for a session of redbolt's own.
        name: the name of the lock.
        timeout: the length of the session in seconds: the lock stays held this long if the process dies.
            None (the default): 10. All locks with the same servers and timeout share a session.
        blocking, blocking_timeout, thread_local, max_hold, on_lost: as for `redbolt.Lock`.
        prefix: put before the name.
        path: the lock's folder in place of ``/redbolt/<name>``, to share it with kazoo or Curator.

    Raises:
        ValueError, TypeError: an argument is invalid; nothing is sent.
    """

    _calling = staticmethod(calling_thread)

    def _run(self, calls: Calls) -> Any:
        return make_calls(calls)

    @property
    def lost(self) -> Lost:
        """Whether the current lock was lost; see `Lost`."""
        return Lost(self._contender())

    def acquire(self, blocking: bool | None = None, blocking_timeout: Seconds | None = None) -> bool:
        """Acquire the lock.

        Args:
            blocking, blocking_timeout: as in the constructor, for this call.

        Returns:
            True if the lock was acquired; False if somebody else still holds it.

        Raises:
            LockError: the caller holds the lock already.
            NodesUnavailable: the servers did not answer in the waiting time, or for as long as a session
                lasts.
            SetupError: the servers refuse it.
        """
        return bool(make_calls(self._acquiring(blocking, blocking_timeout)))

    def release(self) -> None:
        """Release the lock.

        Raises:
            LockNotOwned: the caller does not hold the lock.
            LockLost: it was lost before.
            ReleaseUnconfirmed: the servers did not answer. The lock is released as soon as they do.
        """
        make_calls(self._releasing())

    def locked(self) -> bool:
        """Ask the servers whether an attempt to acquire the lock would fail.

        Raises:
            NodesUnavailable: they did not answer.
        """
        return not self._free()

    def owned(self) -> bool:
        """Ask the servers whether the caller still holds the lock.

        Raises:
            NodesUnavailable: they did not answer.
        """
        return self._has_node(self._contender())

    def holder(self) -> Holder | None:
        """Ask the servers who holds the lock; None if it is free.

        Raises:
            NodesUnavailable: they did not answer.
        """
        return self._find_holder()


class ReentrantLock(Lock):
    """A `Lock` that the thread that holds it may acquire again, through any object with the same name."""

    _is_reentrant = True
    hold_count = hold_count


class Semaphore(PermitsBase, Lock):
    """A lock with one concurrent holder for each permit. All callers must pass the same number.

    The arguments are those of `Lock`, with the permits after the name.
    """

    def available(self) -> int:
        """Ask the servers how many permits are free.

        Raises:
            NodesUnavailable: they did not answer.
        """
        return self._free()


class ReadWriteLock(ReadWriteBase[Lock]):
    """A lock that many readers or one writer may hold. Its arguments are those of `Lock`.

    Attributes:
        read, write: the two sides, each with the methods of `Lock`.
    """

    _side = Lock


class MultiLock(MultiBase[Lock], _WithBlocks):
    """Several locks at once, or none of them. They are acquired in the order of their names, so that two
    never wait for each other.
    """

    __slots__ = ()

    _of = Lock

    def acquire(self, blocking: bool | None = None, blocking_timeout: Seconds | None = None) -> bool:
        """Acquire all locks; see `Lock.acquire`. Returns False if that was not possible in time."""
        return bool(make_calls(self._acquiring(blocking, blocking_timeout)))

    def release(self) -> None:
        """Release all locks. Raises the first error when all have been tried."""
        make_calls(self._releasing())

    def locked(self) -> bool:
        """Ask the servers whether an attempt to acquire all locks would fail."""
        return any(lock.locked() for lock in self.locks)


_Lock = TypeVar("_Lock")
_Reentrant = TypeVar("_Reentrant")
_ReadWrite = TypeVar("_ReadWrite")
_Semaphore = TypeVar("_Semaphore")
_Multi = TypeVar("_Multi")


class Servers(WithDecorators, Generic[_Lock, _Reentrant, _ReadWrite, _Semaphore, _Multi]):
    """Creates locks on the same servers; see `redbolt.connect`. Methods take the arguments of their class."""

    _types: ClassVar[dict[str, Any]] = {
        "Lock": Lock,
        "ReadWriteLock": ReadWriteLock,
        "Semaphore": Semaphore,
        "MultiLock": MultiLock,
        "ReentrantLock": ReentrantLock,
    }

    leader = leader_method(leader)

    def __init__(self, url: ServersLike, options: Mapping[str, Any]) -> None:
        super().__init__((url,), options)

    def __getstate__(self) -> dict[str, Any]:
        return {"_url": self._nodes[0], "_options": self._options}

    def __setstate__(self, state: dict[str, Any]) -> None:
        Servers.__init__(self, state["_url"], state["_options"])

    def __repr__(self) -> str:
        return f"<Servers {read_address(self._nodes[0]).hosts}>"

    def _make(
        self, type_name: str, timeout: Seconds | None, options: Mapping[str, Any], *arguments: Any
    ) -> Any:
        options = with_timeout(self._options, timeout, options)
        return self._types[type_name](self._nodes[0], *arguments, **options)

    @lists_options(Lock)
    def lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[ZooKeeperKeywords]
    ) -> _Lock:
        """A `Lock`."""
        return cast(_Lock, self._make("Lock", timeout, options, name))

    fair_lock = lock
    """A `Lock`, which is fair on ZooKeeper."""

    @lists_options(Lock)
    def reentrant_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[ZooKeeperKeywords]
    ) -> _Reentrant:
        """A `ReentrantLock`."""
        return cast(_Reentrant, self._make("ReentrantLock", timeout, options, name))

    @lists_options(Lock)
    def read_write_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[ZooKeeperKeywords]
    ) -> _ReadWrite:
        """A `ReadWriteLock`."""
        return cast(_ReadWrite, self._make("ReadWriteLock", timeout, options, name))

    @lists_options(Lock)
    def semaphore(
        self,
        name: str | bytes,
        permits: int,
        timeout: Seconds | None = None,
        **options: Unpack[ZooKeeperKeywords],
    ) -> _Semaphore:
        """A `Semaphore`."""
        return cast(_Semaphore, self._make("Semaphore", timeout, options, name, permits))

    @lists_options(Lock)
    def multi_lock(
        self,
        *names: str | bytes | Iterable[str | bytes],
        timeout: Seconds | None = None,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        **options: Unpack[ZooKeeperMemberKeywords],
    ) -> _Multi:
        """A `MultiLock` of a `Lock` for each name."""
        locks = [self.lock(name, timeout, **options) for name in distinct_names(names)]
        waiting = waiting_of_several(self._options, blocking, blocking_timeout)
        return cast(_Multi, self._types["MultiLock"](*locks, **waiting))

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name in (
            "red_lock", "reentrant_red_lock", "fenced_lock", "plain_semaphore",
            "count_down_latch",
        ):  # fmt: skip
            raise TypeError(
                f"{name} is for Redis and Valkey; on ZooKeeper there are lock, reentrant_lock,"
                " read_write_lock, semaphore and multi_lock. Each lock has a fence there"
            )
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")


@lists_options(Lock)
def connect(
    url: ServersLike, **options: Unpack[ZooKeeperConnectKeywords]
) -> Servers[Lock, ReentrantLock, ReadWriteLock, Semaphore, MultiLock]:
    """Return an object that creates all types of locks on these servers. `redbolt.connect` calls this for ``zk://``."""
    Lock(url, "name", **options)  # reject invalid arguments early
    return Servers(url, options)
