"""Compares the journal with the data of the new primary, and the entries with one another."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any

from tests.long.history.claims import Claim, non_increasing_fences, overlaps
from tests.system.failovers.losses import journal
from tests.system.failovers.losses.journal import Entry

FENCE_COUNTER = f"redbolt_fence:{journal.FENCED}"
FIRST_FENCE = 4_000_000_000_000_000
"""Ahead of the servers' clock in microseconds. Otherwise the clock would hide the loss of the counter."""

type Loss = tuple[str, str]
"""The kind of entry, and what is wrong."""

_IS_STORED = {
    "lock": lambda primary, name, token: token in (primary.get(name) or ""),
    "extension": lambda primary, name, _: primary.ttl(name) > journal.LONG_LEASE,
    "fence": lambda primary, name, fence: int(primary.get(f"redbolt_fence:{name}") or 0) >= fence,
    "once": lambda primary, name, _: primary.exists(f"redbolt_once:{name}"),
    "idempotent": lambda primary, name, result: result in (primary.get(f"redbolt_result::{name}") or ""),
}


def losses(entries: Sequence[Entry], primary: Any) -> Iterator[Loss]:
    """Yield each report that has not held. ``primary`` is a client of redis-py that decodes replies."""

    def of(kind: str) -> list[Entry]:
        return [entry for entry in entries if entry.kind == kind]

    yield from _sales(of("sale"), int(primary.get(journal.STOCK + journal.ARTICLE) or 0))
    for kind in "transaction", "update":
        yield from _commits(kind, of(kind), primary)
    for entry in entries:
        if entry.kind in _IS_STORED and not _IS_STORED[entry.kind](primary, entry.name, entry.result):
            yield entry.kind, f"the primary lacks it for {entry.name}"
    for kind in "fenced lock", "hot lock", "renewed lease":
        yield from _holders(kind, of(kind))


def _sales(sales: list[Entry], left: int) -> Iterator[Loss]:
    """The workers repeat an order until they know its outcome, so the count must be exact."""
    for unit, buyers in Counter(sale.result for sale in sales).items():
        if buyers > 1:
            yield "sale", f"unit {unit} was sold {buyers} times"
    if journal.UNITS - left != len(sales):
        yield "sale", f"{len(sales)} sales were reported, and the primary has {journal.UNITS - left}"


def _commits(kind: str, commits: list[Entry], primary: Any) -> Iterator[Loss]:
    """A commit that has raised an error may be in its ledger, but none may be there twice."""
    ledgers = {key: primary.lrange(key, 0, -1) for key in {commit.result[0] for commit in commits}}
    for commit in commits:
        key, line = commit.result
        if ledgers[key][line : line + 1] != [commit.name]:
            yield kind, f"line {line} of {key} is not {commit.name}"
    for name, lines in Counter(chain(*ledgers.values())).items():
        if lines > 1:
            yield kind, f"{name} was committed {lines} times"


def _holders(kind: str, holds: list[Entry]) -> Iterator[Loss]:
    claims = [Claim(kind, *hold.result[:2], hold.name, hold.result[2]) for hold in holds]
    for one, other in overlaps(claims):
        seconds = (one.end - other.start) / 1e9
        yield kind, f"{other.holder} got the lock {seconds:.3f} s before {one.holder} ended"
    for one, other in non_increasing_fences(claims):
        yield kind, f"{other.holder} got the fence {other.fence}, after {one.holder} had {one.fence}"
