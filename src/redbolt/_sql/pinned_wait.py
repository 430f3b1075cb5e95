"""Ends the wait for a row that is pinned by somebody's open transaction.

The database cannot see that such a waiter may block that transaction in turn, so it reports no deadlock.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final

from redbolt._base.clock import now_ns
from redbolt.errors import LockTimeout, quoted

if TYPE_CHECKING:
    from redbolt._sql.row import Row, State

__all__ = ["check_wait"]

_TAKE_NS: Final = 500_000_000  # a free row that a waiter may take is taken within this time
_HEIR_NS: Final = 1_000_000_000  # for so long a dead heir can keep the others from it


def check_wait(row: Row, state: State, began_ns: int, waiter_id: bytes) -> None:
    """Look at a row that a waiter has just read, and has not got.

    Raises:
        LockTimeout: nobody has held it for the length of a lease, and still it cannot be taken.
    """
    if state.left_us > 0 or not state.fence:
        return

    now = now_ns()
    other_heir = state.heir if state.heir_left_us > 0 and state.heir != waiter_id else b""
    if now - _first_seen_free(row.id, state.fence, other_heir) < _TAKE_NS + (_HEIR_NS if other_heir else 0):
        return

    # If the token is still there, a whole lease has passed without a renewal or a release.
    is_overdue = bool(state.token) or -state.left_us * 1000 >= row.length_ns
    if is_overdue and now - began_ns >= row.length_ns:
        raise LockTimeout(
            f"lock {quoted(row.key)} was not acquired in {row.length_ns / 1e9:g} s: an open transaction has"
            " called verify() for it, and keeps others out until its commit or rollback. End that"
            " transaction inside the lock, or take all of its locks at once with a MultiLock",
            row.key,
        )


@lru_cache(4096)
def _first_seen_free(row_id: bytes, fence: int, heir: bytes) -> int:
    """When this process has first found a row free in this state. Its waiters share that knowledge."""
    return now_ns()
