"""The two sides of a read-write lock: what a caller who has one of them can acquire on the other."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from redbolt._engine import Votes
from redbolt._engine.drivers import LockSpec
from redbolt._holders.states import lease_of_side
from redbolt._profile.options import AcquireOptions
from redbolt.errors import LockError

if TYPE_CHECKING:
    from redbolt._lock.backend import LockState

__all__ = ["beside_other_side"]


def beside_other_side(
    lock: LockState, owner: int, options: AcquireOptions, first: Votes | None
) -> tuple[LockSpec, Votes | None]:
    """What to acquire on this side of a read-write lock, if the caller has the other side: who writes may
    read as well. Also returns the votes of the earlier attempt, if they still count.

    Raises:
        LockError: the caller reads, and would wait for itself to write.
    """
    layout, spec = lock.layout, lock.spec
    assert layout.other_side is not None
    other = lease_of_side(lock.engine, lock.key, layout.other_side, owner)
    if other is None:
        return spec, first
    if layout.is_shared:
        return spec._replace(new_token=partial(layout.token_beside, other.value)), None
    if options.blocking and options.timeout != 0:
        raise LockError(
            f"lock {lock.key!r} is held by this caller for reading: release that before writing, or it"
            " would wait for itself",
            lock.key,
        )
    return spec, first
