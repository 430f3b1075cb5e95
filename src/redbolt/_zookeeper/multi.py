"""Several locks on ZooKeeper that are acquired together, for threads and for tasks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from redbolt._base.arguments import Seconds
from redbolt._holders.blocks import Block
from redbolt._holders.calls import Calls
from redbolt._holders.multi import Operations, acquire_all, release_all
from redbolt._holders.multi_base import MultiLockBase
from redbolt._holders.multi_blocks import end_blocks
from redbolt._zookeeper.holding import SessionLock, enter_blocks

__all__ = ["MultiBase"]

L = TypeVar("L", bound=SessionLock)


class MultiBase(MultiLockBase[L]):
    """Several locks on ZooKeeper as one; see `MultiLockBase`."""

    __slots__ = ()

    acquire: Callable[..., Any]
    release: Callable[..., Any]

    @staticmethod
    def _lock_id(lock: SessionLock) -> tuple[str, str]:
        return lock._hosts, lock._folder

    def _acquiring(self, blocking: bool | None, blocking_timeout: Seconds | None) -> Calls:
        locks: tuple[Any, ...] = self.locks
        operations = Operations(
            lambda index, blocking, left: locks[index].acquire(blocking, left),
            lambda index: locks[index].release(),
            lambda index: locks[index].held,
        )
        return acquire_all([tuple(range(len(locks)))], operations, self._limits(blocking, blocking_timeout))

    def _releasing(self) -> Calls:
        locks: tuple[Any, ...] = self.locks
        return release_all([tuple(range(len(locks)))], None, lambda index: locks[index].release())

    def _entering(self, anchor: object) -> Calls:
        if not (yield self.acquire):
            raise self._not_acquired([lock._key for lock in self.locks])
        enter_blocks(anchor, [lock._member() for lock in self.locks])
        return self

    def _exiting(self, anchor: object, error: BaseException | None) -> Calls:
        members = [lock._member() for lock in self.locks]

        def end(index: int, block: Block | None) -> Any:
            lock = self.locks[index]
            return lock._run(lock._releasing_block(members[index].state, block))

        yield from end_blocks(anchor, members, error, self.release, end)
