"""Several locks that are acquired together, for threads and for tasks."""

from __future__ import annotations

from collections.abc import Callable
from types import MethodType
from typing import Any

from redbolt._base.arguments import Seconds
from redbolt._locks.holders.blocks import Block
from redbolt._locks.holders.call_drivers import CallGenerator
from redbolt._locks.holders.multi import MemberOperations, acquire_all, refused_member, release_all
from redbolt._locks.holders.multi_base import MultiLockBase
from redbolt._locks.holders.multi_blocks import begin_blocks, end_blocks
from redbolt._locks.sessions.claims import Claim
from redbolt._locks.sessions.lock_algorithms import SessionLock
from redbolt.errors import LockError

__all__ = ["MultiBase"]


class MultiBase[L: SessionLock](MultiLockBase[L]):
    """The base class of `MultiLock` on ZooKeeper and SQL databases; see `MultiLockBase`."""

    __slots__ = ()

    acquire: Callable[..., Any]
    release: Callable[..., Any]

    @staticmethod
    def _lock_id(lock: SessionLock) -> tuple[str, bytes]:
        return lock._lock_identity

    def _acquire_calls(self, blocking: bool | None, blocking_timeout: Seconds | None) -> CallGenerator:
        locks = self.locks
        operations = MemberOperations(
            lambda index, blocking, left: locks[index].acquire(blocking, left),
            lambda index: locks[index].release(),
            lambda index: (claim := locks[index]._own_claim()) is not None and claim.held,
        )
        return acquire_all(
            locks, [tuple(range(len(locks)))], operations, self._wait_limits(blocking, blocking_timeout)
        )

    def _release_calls(self) -> CallGenerator:
        locks = self.locks
        return release_all([tuple(range(len(locks)))], None, lambda index: locks[index].release())

    def _enter_calls(self, anchor: object, bound: MethodType | None = None) -> CallGenerator:
        if not (yield self.acquire):
            refusal = yield from self._refusal_calls()
            raise self._not_acquired_error([lock._server_key for lock in self.locks], refusal)
        begin_blocks(anchor, self.locks, self.locks[0]._current_caller(), bound)
        return self

    def _refusal_calls(self) -> CallGenerator:
        """Look up the holder of the lock that could not be acquired; see `_not_acquired_error` for the
        result.
        """
        lock = refused_member(self.locks)
        if lock is None:
            return None
        try:
            return lock._server_key, lock._timeout_error((yield lock.holder))
        except LockError as problem:
            return lock._server_key, problem

    def _exit_calls(self, anchor: object, error: BaseException | None) -> CallGenerator:
        def end(lock: SessionLock, block: Block[Claim] | None) -> Any:
            return lock._run_calls(lock._end_block_calls(block))

        if self.locks[0]._is_caller_destroyed():
            for lock in self.locks:
                lock._abandon_block(anchor)
            return

        yield from end_blocks(anchor, self.locks, self.locks[0]._current_caller(), error, self, end)
