"""What transactions have told their callers, and whether the data on the server agrees."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

__all__ = ["Entry", "Told", "disagreements"]


class Told(NamedTuple):
    """The last line that a caller has logged for a transaction.

    Attributes:
        name: of the transaction; it is used once.
        what: "written" or "refused"; "unconfirmed" if the caller was told that the outcome is not known;
            "begun" if the caller was killed before it was told anything; "raised" if its code has raised an
            exception; "read" for a plain block; "overtaken" if somebody else wrote while it held the lock;
            "contradicted" if ``was_written`` disagrees with the outcome. Other words only count events.
        number: the number that it has written, if it was; or the one that it had read when it raised.
        last: the name that it had read when it raised.
    """

    name: str
    what: str
    number: int = 0
    last: str = ""


class Entry(NamedTuple):
    """What a transaction has written beside its number: its name, and the name of the one before."""

    name: str
    before: str


def disagreements(told: Iterable[Told], number: int, entries: Mapping[int, Entry]) -> Sequence[str]:
    """Everything that is wrong with the ``entries`` by number, of which ``number`` is the last."""
    wrong = []
    if sorted(entries) != list(range(1, number + 1)):
        wrong.append(f"the last number is {number}, and there are {len(entries)} entries")
    places: dict[str, int] = {}
    for at, entry in sorted(entries.items()):
        before = entries[at - 1].name if at - 1 in entries else ""
        if entry.before != before:
            wrong.append(f"{entry.name} has written {at} after {entry.before!r}, and {before!r} was there")
        if entry.name in places:
            wrong.append(f"{entry.name} has written {places[entry.name]} and {at}")
        places[entry.name] = at
    outcomes = {one.name: one for one in told}
    for name, what, wrote, last in outcomes.values():
        if what == "written" and places.get(name) != wrote:
            wrong.append(f"{name} was told that it has written {wrote}, and {places.get(name)} is there")
        elif what in ("refused", "raised") and name in places:
            wrong.append(f"{name} was told that nothing was written, and {places[name]} is there")
        elif what == "raised" and places.get(last, 0) != wrote:
            wrong.append(f"{name} has raised after {last!r} wrote {wrote}, which was never committed")
        elif what == "overtaken":
            wrong.append(f"another sale was written while {name} held the lock")
        elif what == "contradicted":
            wrong.append(f"was_written() contradicts what {name} was told")
    return wrong + [f"nobody has begun {name}" for name in places if name not in outcomes]
