"""Locks that the end of a ``with`` statement releases. An error of its body goes before that of a release."""

from __future__ import annotations

from types import TracebackType
from typing import Protocol

from redbolt.errors import LockError

__all__ = ["AsyncReleasedAtEnd", "ReleasedAtEnd"]


class _Releases(Protocol):
    def release(self) -> object: ...


class _AsyncReleases(Protocol):
    async def release(self) -> object: ...


class ReleasedAtEnd:
    """For threads."""

    __slots__ = ()

    def __exit__(
        self: _Releases,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            self.release()
        except LockError as problem:
            _report(problem, error)


class AsyncReleasedAtEnd:
    """For tasks."""

    __slots__ = ()

    async def __aexit__(
        self: _AsyncReleases,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            await self.release()
        except LockError as problem:
            _report(problem, error)


def _report(problem: LockError, error: BaseException | None) -> None:
    if error is None:
        raise problem
    error.add_note(f"and the lock was not released cleanly: {problem}")
