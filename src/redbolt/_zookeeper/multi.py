"""Several locks on ZooKeeper that are acquired together, for threads and for tasks."""

from __future__ import annotations

from typing import Any, TypeVar

from redbolt._base.arguments import Seconds
from redbolt._holders.calls import Calls
from redbolt._holders.multi import Operations, acquire_all, release_all
from redbolt._holders.together import Together
from redbolt._zookeeper.base import ZooKeeperBase
from redbolt.errors import LockTimeout, quoted

__all__ = ["MultiBase"]

L = TypeVar("L", bound=ZooKeeperBase)


class MultiBase(Together[L]):
    """Several locks on ZooKeeper as one; see `Together`."""

    __slots__ = ()

    @staticmethod
    def _place(lock: ZooKeeperBase) -> tuple[str, str]:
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

    def _timeout(self) -> LockTimeout:
        names = ", ".join(quoted(lock.name) for lock in self.locks)
        return LockTimeout(f"the locks {names} were not acquired together in the time given")
