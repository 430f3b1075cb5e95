"""The context manager returned by `Lock.resume`. It differs from ``with lock:`` only on entry."""

from __future__ import annotations

from types import TracebackType
from typing import Any

from redbolt._locks.holders.blocks import forget_block
from redbolt._locks.holders.unentered_warning import NO_WARNING, WarnsIfUnentered
from redbolt._locks.holders.with_statements import watched_exit
from redbolt._locks.redis.base.attributes import UnsupportedMethod
from redbolt._locks.redis.base.base import LockBase
from redbolt._locks.redis.base.sync import SyncLock
from redbolt._locks.redis.operations.leases import undo
from redbolt._locks.redis.operations.resume import ResumeOptions, raise_not_resumed
from redbolt._redis.engine.drivers import run
from redbolt.errors import quoted

__all__ = ["Resumed", "keep_resume_of_mixin", "resume_options"]


def resume_options(lock: LockBase, token: str | bytes | None) -> ResumeOptions:
    """Validate the token passed to ``resume``, and return the acquire options."""
    if token is None:
        raise TypeError(
            f"cannot resume lock {quoted(lock._server_key)}: the token is None. Locker.acquire() returns None"
            " if the lock is already held, so check its result before you call resume()"
        )
    return ResumeOptions(*lock._acquire_options(blocking=False, token=token))


def keep_resume_of_mixin(subclass: Any, lock_class: Any) -> None:
    """Avoid shadowing the ``resume`` method of a mixin that comes after ``lock_class`` in the
    subclass's MRO.
    """
    first, *others = [base for base in subclass.__mro__ if "resume" in vars(base)]
    if first is lock_class and others:
        subclass.resume = vars(others[0])["resume"]


class Resumed[LockT: SyncLock](WarnsIfUnentered):
    """A context manager that takes over a lock for the current thread, and returns the lock on entry."""

    _unentered_warning = (
        "resume",
        "the token was not checked and the lock is not held",
        "with lock.resume(token)",
    )

    def __init__(self, lock: LockT, token: str | bytes) -> None:
        self._lock = lock
        self._when_freed = NO_WARNING  # suppress the "never entered" warning if validation raises
        self._options = resume_options(lock, token)
        del self._when_freed

    def __enter__(self) -> LockT:
        self._when_freed = NO_WARNING
        lock = self._lock
        steps = lock._lock_steps
        engine = lock._lock_engine
        bound_exit = steps.exit_of_statement(self)
        block, lease = steps.new_block(lock)
        try:
            if not steps.acquire_lease(lock, lease, self._options):
                run(raise_not_resumed(lock, engine), engine)
            steps.begin_block(lock, block, lease)
            steps.watch_block(bound_exit, lock, block)
            return lock
        except BaseException:
            block.watch = None
            forget_block(lock, block)
            undo(lock, lease, engine)
            raise

    @watched_exit
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        SyncLock.__exit__(self._lock, kind, error, traceback)

    __aenter__ = __aexit__ = UnsupportedMethod(
        "this lock blocks its thread; for 'async with', use the class of the same name in redbolt.asyncio"
    )
