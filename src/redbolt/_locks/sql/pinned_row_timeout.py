"""Times out a wait for a lock whose row another caller's open transaction has locked with ``verify()``.

That transaction may in turn be waiting for the waiter. The database cannot see this cycle, so it reports no
deadlock.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final

from redbolt._base.clock import now_ns
from redbolt.errors import LockTimeout, quoted

if TYPE_CHECKING:
    from redbolt._locks.sql.row import Row, RowState

__all__ = ["check_pinned_row_timeout"]

_MAX_ACQUIRE_DELAY_NS: Final = 500_000_000  # a polling waiter needs at most this long to acquire a free lock
# How long a dead process registered as next waiter can block the others.
_NEXT_WAITER_TTL_NS: Final = 1_000_000_000


def check_pinned_row_timeout(row: Row, state: RowState, began_ns: int, waiter_id: bytes) -> None:
    """Check whether to stop waiting for a row that the waiter has just read and failed to acquire.

    Raises:
        LockTimeout: the lock has had no holder for a full lease duration, but still cannot be acquired.
    """
    if state.left_us > 0 or not state.fence:
        return

    now = now_ns()
    other_waiter = (
        state.next_waiter if state.next_waiter_left_us > 0 and state.next_waiter != waiter_id else b""
    )
    if now - _first_seen_free(row.id, state.fence, other_waiter) < _MAX_ACQUIRE_DELAY_NS + (
        _NEXT_WAITER_TTL_NS if other_waiter else 0
    ):
        return

    # If the token is still there, a whole lease has passed without a renewal or a release.
    is_overdue = bool(state.token) or -state.left_us * 1000 >= row.lease_ns
    if is_overdue and now - began_ns >= row.lease_ns:
        raise LockTimeout(
            f"timed out waiting for lock {quoted(row.key)} after {row.lease_ns / 1e9:g} s: an open"
            " transaction has called verify() for it, and keeps others out until it commits or rolls back."
            " End that transaction inside the lock, or acquire all of its locks at once with a MultiLock",
            row.key,
        )


@lru_cache(4096)
def _first_seen_free(row_id: bytes, fence: int, next_waiter: bytes) -> int:
    """Return when this process first saw the row without a holder, with this fence and next waiter.

    The cache remembers the time of the first call, so all waiters in the process share it.
    """
    return now_ns()
