"""The calls of a `Stock` in a history, and the file in which processes write them down."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

__all__ = [
    "ARTICLES",
    "DONE",
    "HOT",
    "LIMIT",
    "LIMITED",
    "LOGGED",
    "LOGS",
    "LONG_TTL",
    "OPEN",
    "READS",
    "REFUSED",
    "SHORT_TTLS",
    "TICKET",
    "TICKETS",
    "UNLOGGED",
    "Call",
    "calls_in",
]

LOGGED, UNLOGGED = "logged:", "unlogged:"
LOGS = {LOGGED: "changes", UNLOGGED: None}
"""The log of each stock, by its prefix. A sale without one takes the shortest way through its script."""

ARTICLES = [f"article {number}" for number in range(12)]  # a cart of all has too long an answer for a vote
HOT = ARTICLES[:3]
TICKET, TICKETS = "ticket", 100
"""An article whose name begins like this belongs to one delivery of that many, and to at most one sale of
one. So its count tells how often each of the two was made.
"""
LIMIT, LIMITED = 5, "limited"  # each call for a customer whose name begins like this has that limit
SHORT_TTLS, LONG_TTL = (0.002, 0.02, 0.2), 3600  # seconds

READS = ("available", "counts", "order", "reservations")
DONE = "done"
OPEN = ("killed", "cancelled", "OutcomeUnknown")
"""The outcomes of a call that may have changed the stock."""
REFUSED = ("OutOfStock", "OverLimit", "OrderEnded", "OrderMismatch", "NodesUnavailable")


@dataclass
class Call:
    """A call, and what its caller was told.

    Attributes:
        event: the name of the method.
        id: for a refund, that of the order; its own is ``refund``.
        cart: for a read, only its articles matter.
        prefix: that of the stock.
        outcome: `DONE`, or one of `OPEN` or `REFUSED`.
        answer: what it has returned, or the ``state`` of `OrderEnded`. An order is ``[id, state, cart]``.
        begun, ended: its place in time among all calls.
    """

    event: str
    id: str = ""
    cart: Mapping[str, int] = field(default_factory=dict)
    customer: str = ""
    refund: str = ""
    ttl: float = 0
    prefix: str = LOGGED
    outcome: str = "killed"
    answer: Any = None
    begun: int = 0
    ended: int = 0

    @property
    def may_have_ended_since(self) -> bool:
        """A first copy that leaves no receipt may have its effect, and the next find the order ended."""
        is_ended = self.outcome == "OrderEnded" and self.answer != "unknown"
        return is_ended and self.event in ("take", "reserve", "confirm")


def calls_in(file: Path) -> dict[str, Call]:
    """The calls that `tests.long.history.stock_clerk` has written down, by name."""
    calls: dict[str, Call] = {}
    for place, line in enumerate(file.read_text().splitlines()):
        with suppress(json.JSONDecodeError):  # a process was killed while it wrote
            name, *told = json.loads(line)
            if name in calls:
                calls[name].outcome, calls[name].answer = told
                calls[name].ended = place
            else:
                calls[name] = Call(*told, begun=place)
    return calls
