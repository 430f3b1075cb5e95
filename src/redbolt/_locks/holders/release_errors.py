"""Reports a failed release at the end of a ``with`` statement, without hiding an exception of its body."""

from __future__ import annotations

from redbolt.errors import LockError

__all__ = ["report_release_error"]


def report_release_error(release_error: LockError, error: BaseException | None) -> None:
    """Raise a release error, or add it as a note to ``error`` if the block raised an exception."""
    if error is None:
        raise release_error
    error.add_note(f"and the lock was not released cleanly: {release_error}")
