"""The log of the holders, the claims that follow from it, and the rules that they must keep."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from typing import NamedTuple

__all__ = ["Claim", "Event", "Removal", "Visit", "claims", "falling_fences", "overlaps", "unexplained"]


class Event(NamedTuple):
    """An event that a holder has logged for its lock. Times are nanoseconds of a clock that all processes
    share.
    """

    at: int
    what: str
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
    found: dict[str, Claim] = {}
    for at, what, name, holder, until, fence in events:
        if what == "acquired":
            found[holder] = Claim(name, at, until, holder, fence)
        elif what == "renewed":
            found[holder] = found[holder]._replace(end=until)
        else:
            found[holder] = found[holder]._replace(end=min(at, found[holder].end))
    return list(found.values())


def overlaps(claims: Iterable[Claim]) -> list[tuple[Claim, Claim]]:
    """All pairs of overlapping claims to the same lock. Each claim is compared with the earlier one that ends
    last.
    """
    found = []
    real = sorted(
        claim for claim in claims if claim.end > claim.start
    )  # some had expired before acquire returned
    for _, group in itertools.groupby(real, key=lambda claim: claim.name):
        longest: Claim | None = None
        for claim in group:
            if longest is not None and claim.start < longest.end:
                found.append((longest, claim))
            if longest is None or claim.end > longest.end:
                longest = claim
    return found


def falling_fences(claims: Iterable[Claim]) -> list[tuple[Claim, Claim]]:
    """All pairs of successive claims to one lock whose fences do not rise."""
    fenced = sorted((one, one.fence) for one in claims if one.fence is not None and one.end > one.start)
    return [
        (one, other)
        for (one, before), (other, after) in itertools.pairwise(fenced)
        if one.name == other.name and after <= before
    ]


class Visit(NamedTuple):
    """A block that has asked for a lock, worked from ``start`` to ``end``, and then checked whether the
    server confirms it as the holder.
    """

    name: str
    asked: int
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


def unexplained(visits: Iterable[Visit], removals: Iterable[Removal]) -> list[Visit]:
    """The unconfirmed visits that are left when each removal accounts for one visit of its time."""
    unused, found = sorted(removals, key=lambda one: one.end), []
    for visit in sorted((one for one in visits if not one.confirmed), key=lambda one: one.checked):
        for removal in unused:
            if removal.name == visit.name and visit.asked <= removal.end and removal.start <= visit.checked:
                unused.remove(removal)
                break
        else:
            found.append(visit)
    return found
