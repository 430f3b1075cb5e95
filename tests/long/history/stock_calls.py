"""The calls of a `Stock` in a history, and the file in which the workers log them."""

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
    "HOT_ARTICLES",
    "LIMIT",
    "LIMITED_PREFIX",
    "LOGGED",
    "LOGS",
    "LONG_TTL",
    "MARKER_PREFIX",
    "MARKER_QUANTITY",
    "READS",
    "REFUSED_OUTCOMES",
    "SHORT_TTLS",
    "UNKNOWN_OUTCOMES",
    "UNLOGGED",
    "Call",
    "read_calls",
]

LOGGED, UNLOGGED = "logged:", "unlogged:"
LOGS = {LOGGED: "changes", UNLOGGED: None}
"""The log of each stock, by its prefix. A sale without a log takes the script's fast path."""

# Enough items that the reply for a full cart exceeds the size that the engine stores for one node's reply.
ARTICLES = [f"article {number}" for number in range(12)]
HOT_ARTICLES = ARTICLES[:3]
MARKER_PREFIX, MARKER_QUANTITY = "ticket", 100
"""A marker item belongs to one delivery of `MARKER_QUANTITY` units, and to at most one sale of one unit. So
its count shows how often each of the two calls was executed.
"""
LIMIT, LIMITED_PREFIX = 5, "limited"  # each call for a customer whose name has the prefix uses this limit
SHORT_TTLS, LONG_TTL = (0.002, 0.02, 0.2), 3600  # seconds

READS = ("available", "counts", "order", "reservations")
DONE = "done"
UNKNOWN_OUTCOMES = ("killed", "cancelled", "OutcomeUnknown")
"""The outcomes of a call that may have changed the stock."""
REFUSED_OUTCOMES = ("OutOfStock", "OverLimit", "OrderEnded", "OrderMismatch", "NodesUnavailable")


@dataclass
class Call:
    """A call of a `Stock` method, with its outcome.

    Attributes:
        event: the name of the method.
        id: the call's ID. For a refund, this is the order's ID, and ``refund`` is the refund's ID.
        cart: the quantities by item. A read uses only the items.
        prefix: the stock's key prefix.
        outcome: `DONE`, or one of `UNKNOWN_OUTCOMES` or `REFUSED_OUTCOMES`.
        result: the return value, or the ``state`` of `OrderEnded`. An order is ``[id, state, cart]``.
        start_index, end_index: the positions of its start and its end in the call log.
    """

    event: str
    id: str = ""
    cart: Mapping[str, int] = field(default_factory=dict)
    customer: str = ""
    refund: str = ""
    ttl: float = 0
    prefix: str = LOGGED
    outcome: str = "killed"
    result: Any = None
    start_index: int = 0
    end_index: int = 0

    @property
    def may_have_applied_before_retry(self) -> bool:
        """Whether the call may have taken effect although it raised `OrderEnded`.

        Its first attempt may have succeeded without leaving a receipt, and the order may have ended before
        the retry.
        """
        is_ended = self.outcome == "OrderEnded" and self.result != "unknown"
        return is_ended and self.event in ("take", "reserve", "confirm")


def read_calls(file: Path) -> dict[str, Call]:
    """Read the calls that `tests.long.history.stock_worker` has logged, by name."""
    calls: dict[str, Call] = {}
    for position, line in enumerate(file.read_text().splitlines()):
        with suppress(json.JSONDecodeError):  # a process was killed while it wrote
            name, *fields = json.loads(line)
            if name in calls:
                calls[name].outcome, calls[name].result = fields
                calls[name].end_index = position
            else:
                calls[name] = Call(*fields, start_index=position)
    return calls
