"""The terms on which a lock takes a lease, and the nested holds of a reentrant lock."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from redbolt._base.clock import NEVER, now_ns

if TYPE_CHECKING:
    from redbolt._locks.redis.lease.loss_notifier import OnLost

__all__ = ["Hold", "Terms", "index_of_released_hold", "terms_after_adoption"]


class Terms(NamedTuple):
    """A lock's lease settings: duration, clock drift margin, automatic renewal and maximum hold time."""

    lease_ms: int
    drift_ns: int
    renewed: bool
    hold_ns: int


class _AdoptedTerms(Terms):
    """The settings that a hold keeps when a lock with a fixed lease adopts it.

    Attributes:
        acquirer: the same settings, as the object that identifies their lock.
        adopter: the object that identifies the adopting lock.
    """

    acquirer: Terms
    adopter: Terms


def _acquirer_of(terms: Terms) -> Terms:
    """Return the object that identifies the lock whose settings these are."""
    return terms.acquirer if isinstance(terms, _AdoptedTerms) else terms


def terms_after_adoption(terms: Terms, adopter: Terms) -> Terms:
    """Return the settings of an adopted hold. Only a lock that renews replaces them with its own."""
    acquirer = _acquirer_of(terms)
    if adopter.renewed or adopter is acquirer:
        return adopter
    kept = _AdoptedTerms(*acquirer)
    kept.acquirer = acquirer
    kept.adopter = adopter
    return kept


def index_of_released_hold(holds: list[Hold], terms: Terms) -> int:
    """Return which hold a release through the lock with these settings ends.

    That is the latest hold with its settings, or else the latest that it adopted, or else the last.
    """
    latest_first = list(enumerate(holds))[::-1]
    for index, hold in latest_first:
        if _acquirer_of(hold.terms) is terms:
            return index
    for index, hold in latest_first:
        if isinstance(hold.terms, _AdoptedTerms) and hold.terms.adopter is terms:
            return index
    return len(holds) - 1


class Hold(NamedTuple):
    """One nesting level of a reentrant lock.

    Attributes:
        terms: the lease settings of this acquisition.
        until_ns: the ``max_hold`` deadline.
        extended_ns: the time until which the holder extended the lease.
        on_lost: a loss callback, called in addition to `Lease.on_lost`.
        is_local: whether the hold is counted only in this process (``confirm_reentry=False``).
    """

    terms: Terms
    until_ns: int
    extended_ns: int = 0
    on_lost: OnLost | None = None
    is_local: bool = False

    @classmethod
    def of(cls, terms: Terms) -> Hold:
        """Return a hold that begins at the current time."""
        return cls(terms, NEVER if terms.hold_ns == NEVER else now_ns() + terms.hold_ns)
