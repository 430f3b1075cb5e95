"""Several locks that a thread acquires together."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import Any, Self

from redbolt._base.arguments import Seconds
from redbolt._engine.drivers import run
from redbolt._holders.blocks import Block, anchor_of_block, forget_block
from redbolt._holders.calls import make_calls
from redbolt._holders.multi_blocks import end_blocks
from redbolt._lock.multi import MultiBase, release_at_once, take_at_once
from redbolt._lock.sync import SyncLock
from redbolt._lock.transactions import SyncTransactions
from redbolt._operations.leases import acquired_since, undo
from redbolt.lease import Lease

__all__ = ["MultiLock"]


class MultiLock(MultiBase[SyncLock], SyncTransactions):
    """Several locks that a thread holds together or not at all.

        stock, coupon = redbolt.Lock(url, "lock:stock:42"), redbolt.Lock(url, "lock:coupon:7")
        with redbolt.MultiLock(stock, coupon):
            ...

    Up to six locks of the class `Lock` on one server, in a cluster in one slot, with equal settings, cost one
    round trip if they are free. All others are acquired one after the other, in an order that is the same in
    all processes that use the same addresses. So two multi-locks never wait for each other, whatever the
    order of their arguments.

    Args:
        locks: locks of any classes and on any servers.
        blocking: whether `acquire` waits while one of them is taken. Default True.
        blocking_timeout: longest waiting time in seconds for all of them together. None (the default): no
            limit.

    Raises:
        ValueError, TypeError: there is no lock, one is not a lock for threads, or one is named twice.
    """

    __slots__ = ()

    _member_type = SyncLock
    _drive_operation: Callable[..., Any] = staticmethod(run)

    def acquire(self, blocking: bool | None = None, blocking_timeout: Seconds | None = None) -> bool:
        """Acquire all locks, or none.

        Args:
            blocking, blocking_timeout: as in the constructor, for this call.

        Returns:
            Whether the caller holds them now.

        Raises:
            LockError, NodesUnavailable, SetupError: as by `Lock.acquire`. Nothing is held then.
        """
        limits = self._wait_limits(blocking, blocking_timeout)
        leases = [lock._lock_steps.new_lease(lock) for lock in self.locks]
        try:
            return self._take_lock(leases, limits)
        except BaseException:
            self._undo_acquire(leases)
            raise

    def _take_lock(self, leases: list[Lease], limits: tuple[bool, float | None]) -> bool:
        """Acquire all locks by one command if that is possible, else one after the other."""
        locks = self.locks
        engine = locks[0]._lock_engine
        caller = leases[0]._caller
        if run(take_at_once(locks, engine, caller, leases), engine):
            return True

        calls = self._acquire_calls(
            caller,
            limits,
            acquire=lambda index, blocking, left: locks[index].acquire(None, blocking, left),
            release=lambda index: locks[index].release(),
        )
        acquired: bool = make_calls(calls)
        return acquired

    def _undo_acquire(self, leases: list[Lease]) -> None:
        """Give up what the caller has acquired since these leases were new, after an interrupt."""
        for lock, lease in zip(self.locks, leases, strict=True):
            undo(lock, acquired_since(lock, lease), lock._lock_engine)

    def release(self) -> None:
        """Release all locks.

        Raises:
            LockNotOwned, LockLost, ReleaseUnconfirmed: as by `Lock.release`, for the first lock with a
                problem. The others are released.
        """
        locks = self.locks
        engine = locks[0]._lock_engine
        caller = locks[0]._lock_steps.calling_thread()
        if not run(release_at_once(locks, engine, caller), engine):
            make_calls(self._release_calls(caller, lambda index: locks[index].release()))

    def extend(self, additional_time: Seconds, replace_ttl: bool = False) -> bool:
        """Extend the lease of each lock; see `Lock.extend`.

        Args:
            additional_time, replace_ttl: as for `Lock.extend`.

        Returns:
            True.

        Raises:
            LockNotOwned, LockLost, NodesUnavailable: as by `Lock.extend`. Some leases may be extended.
        """
        return all(lock.extend(additional_time, replace_ttl) for lock in self.locks)

    def locked(self) -> bool:
        """Ask the servers whether one of the locks is held, so that an attempt to acquire all would fail."""
        return any(lock.locked() for lock in self.locks)

    def _acquire_or_raise(self, blocking: bool | None = None, timeout: float | None = None) -> None:
        if not self.acquire(blocking, timeout):
            raise self._timeout_error()

    def __enter__(self) -> Self:
        blocks: list[Block[Lease]] = []
        leases: list[Lease] = []
        for lock in self.locks:
            block, lease = lock._lock_steps.new_block(lock)
            blocks.append(block)
            leases.append(lease)

        try:
            if getattr(self.acquire, "__func__", None) is _ACQUIRE:
                acquired = self._take_lock(leases, (self.blocking, self.blocking_timeout))
            else:  # a subclass or a mock has replaced it
                acquired = self.acquire()
            if not acquired:
                raise self._timeout_error()

            for lock, block, lease in zip(self.locks, blocks, leases, strict=True):
                lock._lock_steps.begin_block(lock, block, lease)
            return self
        except BaseException:
            for lock, block in zip(self.locks, blocks, strict=True):
                forget_block(lock, block)
            self._undo_acquire(leases)
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        anchor = anchor_of_block()
        caller = self.locks[0]._lock_steps.calling_thread()
        make_calls(end_blocks(anchor, self.locks, caller, error, self.release, SyncLock._end_block))


_ACQUIRE = MultiLock.acquire
