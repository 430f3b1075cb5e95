"""The synchronous lock methods."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Any, Self, Unpack

from redbolt._base.arguments import Seconds, seconds
from redbolt._base.clock import now_ns
from redbolt._base.signatures import NoOptions
from redbolt._locks.holders.blocks import anchor_of_block
from redbolt._locks.holders.call_drivers import CallGenerator, run_calls
from redbolt._locks.holders.callers import calling_thread
from redbolt._locks.holders.labels import Holder
from redbolt._locks.holders.loss import Loss
from redbolt._locks.holders.with_statements import exit_of_statement, watched_exit
from redbolt._locks.sessions.backend import SessionGrant
from redbolt._locks.sessions.base import unknown_keyword_error
from redbolt._locks.sessions.lock_algorithms import SessionLock
from redbolt._locks.sessions.multi import MultiBase

__all__ = ["Lost", "ThreadLock", "ThreadMultiLock"]


class Lost(Loss):
    """Whether a lock was lost, and why; see `redbolt.Lock.lost`."""

    def __init__(self, contender: SessionGrant | None) -> None:
        self._grant = contender

    @property
    def reason(self) -> str:
        """Why the lock was lost; empty if it was not."""
        return "" if self._grant is None else self._grant.reason

    def wait(self, timeout: Seconds | None = None) -> bool:
        """Wait until the lock is lost (True), or until it is released or the timeout expires (False)."""
        for interval in self._poll_intervals(timeout):
            assert self._grant is not None
            self._grant.end_event.wait(interval)
        return self.is_set()

    def _expiry_ns(self) -> int | None:
        grant = self._grant
        return None if grant is None or grant.ended else grant.valid_until_ns()

    def _poll_intervals(self, timeout: Seconds | None) -> Iterator[float]:
        """Yield the sleep durations for `wait`. They are short, since no event signals a session's expiry."""
        for end_ns in self._wake_times(None if timeout is None else seconds(timeout, "timeout", zero=True)):
            yield min(0.2, max(0.001, (end_ns - now_ns()) / 1e9))


class _ContextManagerMixin:
    __slots__ = ()

    _enter_calls: Callable[..., CallGenerator]

    def __enter__(self) -> Self:
        bound = exit_of_statement(self)
        locks: Any = self.locks if isinstance(self, MultiBase) else (self,)
        undos = [lock._undo_for_enter() for lock in locks]
        try:
            run_calls(self._enter_calls(anchor_of_block(), bound))
            return self
        except BaseException:
            for undo in undos:
                undo()
            raise

    @watched_exit
    def __exit__(
        self: Any,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        run_calls(self._exit_calls(anchor_of_block(), error))


class ThreadLock(SessionLock, _ContextManagerMixin):
    """A lock that belongs to the thread that has acquired it."""

    _current_caller = staticmethod(calling_thread)

    def _run_calls(self, calls: CallGenerator) -> Any:
        return run_calls(calls)

    @property
    def lost(self) -> Lost:
        """Whether the current lock was lost; see `Lost`."""
        return Lost(self._last_grant())

    def acquire(
        self,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        **unknown: Unpack[NoOptions],
    ) -> bool:
        """Acquire the lock.

        Args:
            blocking, blocking_timeout: as in the constructor, for this call.

        Returns:
            True if the lock was acquired; False if somebody else still holds it.

        Raises:
            LockError: the caller holds the lock already.
            NodesUnavailable: the servers did not answer within the blocking timeout or, if there is none, for
                ``timeout`` seconds.
            SetupError: the servers rejected the request.
        """
        if unknown:
            raise unknown_keyword_error(unknown)
        return bool(run_calls(self._acquire_calls(blocking, blocking_timeout)))

    def release(self) -> None:
        """Release the lock.

        Raises:
            LockNotOwned: the caller does not hold the lock.
            LockLost: the lock was lost before the release.
            ReleaseUnconfirmed: the servers did not answer. The lock is released as soon as they do.
        """
        run_calls(self._release_calls())

    def locked(self) -> bool:
        """Ask the servers whether an attempt to acquire the lock would fail.

        Raises:
            NodesUnavailable: the servers did not answer.
        """
        return not self._session_backend.available_permits()

    def owned(self) -> bool:
        """Ask the servers whether the caller still holds the lock.

        Raises:
            NodesUnavailable: the servers did not answer. The lock must still be released.
        """
        return self._check_owned(self._own_claim())

    def holder(self) -> Holder | None:
        """Ask the servers who holds the lock; None if it is free.

        Raises:
            NodesUnavailable: the servers did not answer.
        """
        return self._find_holder()


class ThreadMultiLock[L: ThreadLock](MultiBase[L], _ContextManagerMixin):
    """Several locks that a thread acquires together."""

    __slots__ = ()

    def acquire(
        self,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        **unknown: Unpack[NoOptions],
    ) -> bool:
        """Acquire all locks; see `Lock.acquire`. Returns False if that was not possible in time."""
        if unknown:
            raise unknown_keyword_error(unknown)
        return bool(run_calls(self._acquire_calls(blocking, blocking_timeout)))

    def release(self) -> None:
        """Release all locks. If a release fails, try the remaining locks and then raise the first error."""
        run_calls(self._release_calls())

    def locked(self) -> bool:
        """Ask the servers whether an attempt to acquire all locks would fail."""
        return any(lock.locked() for lock in self.locks)
