"""The names of `redbolt.Lease` that exist only for backward compatibility. The library does not use them."""

from __future__ import annotations

from copy import copy
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    from redbolt.lease import Lease

__all__ = ["LeaseAliases"]


def _alias(name: str) -> Any:
    """Return a property that aliases another attribute."""
    return property(lambda lease: getattr(lease, name), lambda lease, value: setattr(lease, name, value))


class LeaseAliases:
    """A base class of `Lease` with its former members."""

    __slots__ = ()

    engaged = _alias("renewal_terms")
    latch = _alias("receipt_key")
    name_entry = _alias("_table")
    surely_ns = _alias("max_validity_ns")
    was_read = _alias("token_exposed")
    special = property(lambda lease: True, lambda lease, value: None)  # every release runs all checks

    @property
    def touched(self) -> int:
        """Alias of `Lease.maybe_written`."""
        return cast("Lease", self).maybe_written

    def disengage(self) -> None:
        """Alias of `Lease.stop_renewal`."""
        cast("Lease", self).stop_renewal()

    def doubt(self, started_ns: int, valid_until_ns: int) -> None:
        """Alias of `Lease.note_unanswered`."""
        cast("Lease", self).note_unanswered(started_ns, valid_until_ns)

    def end(self, handed_off: bool = False) -> None:
        """Alias of `Lease._note_ended`. It does not release the lock: use ``lock.release()`` for that."""
        cast("Lease", self)._note_ended(handed_off)

    def is_troubled(self) -> bool:
        """Whether the lease was found lost, or belongs to another process."""
        lease = cast("Lease", self)
        renewal = lease.renewal
        return lease._loss_code != 0 or (renewal is not None and renewal.lost != 0) or lease.inherited

    def is_of(self, lock: object) -> bool:
        """Whether the lease belongs to the lock object of this weak reference."""
        return cast("Lease", self)._lock is lock

    def successor(self, owner: int) -> Lease:
        """Return a copy of the lease for a new owner. The caller must call `pass_on` on the original."""
        successor = copy(cast("Lease", self))
        successor.owner = owner
        successor.count = 1
        successor.blocks = 0
        successor.holds = None
        successor.on_lost = None
        successor._lock = None
        return successor

    def pass_on(self) -> None:
        """End this lease, and leave its renewal to its `successor`."""
        lease = cast("Lease", self)
        renewal, lease.renewal = lease.renewal, None
        lease._note_ended()
        if lease._awaited and renewal is not None:
            renewal.wake_waiters()
