"""The holders' event log, the claims derived from it, and the safety checks on those claims."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from typing import NamedTuple

__all__ = [
    "Claim",
    "CriticalSection",
    "Event",
    "Removal",
    "claims",
    "non_increasing_fences",
    "overlaps",
    "unexplained_losses",
]


class Event(NamedTuple):
    """An event that a holder has logged for its lock. Times are nanoseconds of a clock that all processes
    share.
    """

    at: int
    kind: str
    """``"acquired"``, ``"renewed"``, ``"lost"`` or ``"released"``."""
    name: str
    holder: str
    until: int = 0
    """The end of validity; only for "acquired" and "renewed"."""
    fence: int | None = None


class Claim(NamedTuple):
    """The time in which one holder claims a lock: from the return of ``acquire`` to the end of validity, or
    to a release or loss before that.
    """

    name: str
    start: int
    end: int
    holder: str
    fence: int | None = None


def claims(events: Iterable[Event]) -> list[Claim]:
    """All claims in the log of one process. Each holder name is used for one claim only."""
    by_holder: dict[str, Claim] = {}
    for at, kind, name, holder, until, fence in events:
        if kind == "acquired":
            by_holder[holder] = Claim(name, at, until, holder, fence)
        elif kind == "renewed":
            by_holder[holder] = by_holder[holder]._replace(end=until)
        else:
            by_holder[holder] = by_holder[holder]._replace(end=min(at, by_holder[holder].end))
    return list(by_holder.values())


def overlaps(claims: Iterable[Claim]) -> list[tuple[Claim, Claim]]:
    """All pairs of overlapping claims to the same lock. Each claim is compared with the earlier one that ends
    last.
    """
    pairs = []
    non_empty = sorted(
        claim for claim in claims if claim.end > claim.start
    )  # a claim is empty if its lease expired before acquire() returned
    for _, group in itertools.groupby(non_empty, key=lambda claim: claim.name):
        longest: Claim | None = None
        for claim in group:
            if longest is not None and claim.start < longest.end:
                pairs.append((longest, claim))
            if longest is None or claim.end > longest.end:
                longest = claim
    return pairs


def non_increasing_fences(claims: Iterable[Claim]) -> list[tuple[Claim, Claim]]:
    """All pairs of successive claims to one lock whose fences do not rise."""
    fenced = sorted((one, one.fence) for one in claims if one.fence is not None and one.end > one.start)
    return [
        (one, other)
        for (one, before), (other, after) in itertools.pairwise(fenced)
        if one.name == other.name and after <= before
    ]


class CriticalSection(NamedTuple):
    """A block that requested a lock, ran from ``start`` to ``end``, and then checked whether the server
    confirms it as the holder.
    """

    name: str
    requested: int
    start: int
    end: int
    checked: int
    confirmed: bool
    fence: int | None = None
    in_multi_lock: bool = False


class Removal(NamedTuple):
    """The server has lost a key at some moment from ``start`` to ``end``."""

    name: str
    start: int
    end: int


def unexplained_losses(
    sections: Iterable[CriticalSection], removals: Iterable[Removal]
) -> list[CriticalSection]:
    """Return the unconfirmed sections that no key removal explains. Each removal explains at most one
    section, with which it must overlap in time.
    """
    unused, losses = sorted(removals, key=lambda one: one.end), []
    for section in sorted((one for one in sections if not one.confirmed), key=lambda one: one.checked):
        for removal in unused:
            if (
                removal.name == section.name
                and section.requested <= removal.end
                and removal.start <= section.checked
            ):
                unused.remove(removal)
                break
        else:
            losses.append(section)
    return losses
