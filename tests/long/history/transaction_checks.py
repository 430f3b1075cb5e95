"""Checks the outcomes that transactions reported to their callers against the data on the server."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

__all__ = ["Entry", "ReportedOutcome", "inconsistencies"]


class ReportedOutcome(NamedTuple):
    """The last line that a caller has logged for a transaction.

    Attributes:
        name: the unique name of the transaction.
        outcome: "written" or "refused"; "unconfirmed" if the outcome was reported as unknown; "begun" if the
            caller was killed before it got an outcome; "raised" if its code raised an exception; "read" for
            a plain block; "overtaken" if another caller wrote while it held the lock; "contradicted" if
            ``was_written`` disagrees with the outcome. Other values only count events.
        number: the sequence number that the transaction wrote, or that it had read when it raised.
        last: the name of the previous transaction, as read by a transaction that raised.
    """

    name: str
    outcome: str
    number: int = 0
    last: str = ""


class Entry(NamedTuple):
    """The entry that a transaction writes for its number: its name, and that of the previous transaction."""

    name: str
    previous: str


def inconsistencies(
    reports: Iterable[ReportedOutcome], number: int, entries: Mapping[int, Entry]
) -> Sequence[str]:
    """Return all violations in ``entries``, which are keyed by number. ``number`` is the highest one."""
    violations = []
    if sorted(entries) != list(range(1, number + 1)):
        violations.append(f"the last number is {number}, and there are {len(entries)} entries")
    number_by_name: dict[str, int] = {}
    for position, entry in sorted(entries.items()):
        previous = entries[position - 1].name if position - 1 in entries else ""
        if entry.previous != previous:
            violations.append(
                f"{entry.name} has written {position} after {entry.previous!r}, and {previous!r} was there"
            )
        if entry.name in number_by_name:
            violations.append(f"{entry.name} has written {number_by_name[entry.name]} and {position}")
        number_by_name[entry.name] = position
    outcomes = {report.name: report for report in reports}
    for name, outcome, wrote, last in outcomes.values():
        if outcome == "written" and number_by_name.get(name) != wrote:
            violations.append(
                f"{name} was told that it has written {wrote}, and {number_by_name.get(name)} is there"
            )
        elif outcome in ("refused", "raised") and name in number_by_name:
            violations.append(
                f"{name} was told that nothing was written, and {number_by_name[name]} is there"
            )
        elif outcome == "raised" and number_by_name.get(last, 0) != wrote:
            violations.append(f"{name} has raised after {last!r} wrote {wrote}, which was never committed")
        elif outcome == "overtaken":
            violations.append(f"another sale was written while {name} held the lock")
        elif outcome == "contradicted":
            violations.append(f"was_written() contradicts what {name} was told")
    return violations + [f"nobody has begun {name}" for name in number_by_name if name not in outcomes]
