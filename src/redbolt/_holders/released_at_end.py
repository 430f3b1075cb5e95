"""Locks that the end of a ``with`` statement releases. An error of its body goes before that of a release."""

from __future__ import annotations

from types import TracebackType
from typing import Protocol

from redbolt.errors import LockError

__all__ = ["AsyncReleasedAtEnd", "ReleasedAtEnd", "report_release_error"]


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
            report_release_error(problem, error)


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
            report_release_error(problem, error)


def report_release_error(problem: LockError, error: BaseException | None) -> None:
    """Raise the problem of a release, or add it as a note to ``error``, the exception of the block."""
    if error is None:
        raise problem
    error.add_note(f"and the lock was not released cleanly: {problem}")
