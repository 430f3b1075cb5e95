"""Adds to the error of a failed ``owned()`` that the caller still has to release the lock."""

from __future__ import annotations

from redbolt.errors import LockError

__all__ = ["add_release_reminder"]


def add_release_reminder(error: LockError, *, is_held: bool) -> None:
    """Extend the message. In ``if lock.owned(): lock.release()``, the error skips the release, and a renewed
    lock then stays held.
    """
    reminder = "still held, and must be released" if is_held else "lost, but must still be released"
    error.message = f"{error.message}. The lock is {reminder}"
    error.args = (error.message,)
