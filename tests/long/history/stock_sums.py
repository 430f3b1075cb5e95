"""Checks the final counts of a `Stock` that keeps no event log.

The expected counts come from the sold orders and from marker items. A marker item is an extra item in a
call's cart, whose final count shows how often that call was executed.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping

from tests.long.history.stock_calls import (
    ARTICLES,
    DONE,
    MARKER_PREFIX,
    MARKER_QUANTITY,
    UNKNOWN_OUTCOMES,
    Call,
)

__all__ = ["count_mismatches", "marker_of"]


def marker_of(call: Call) -> str | None:
    """Return the call's marker item, if any. Its count shows how often the call was executed."""
    return next((article for article in call.cart if article.startswith(MARKER_PREFIX)), None)


def count_mismatches(
    calls: Iterable[Call], on_hand: Mapping[str, int], sold: Mapping[str, int]
) -> Iterator[str]:
    """Yield a message for each call that was applied a wrong number of times, and each wrong final count.

    Args:
        calls: all calls of the stock.
        on_hand: the available and reserved quantity of each item, including the marker items.
        sold: how much the sold orders hold. A sale without an id is no order.
    """
    calls_by_marker: defaultdict[tuple[str, bool], list[Call]] = defaultdict(list)
    for call in calls:
        if marker := marker_of(call):
            calls_by_marker[marker, call.event == "take"].append(call)

    expected = Counter[str]()
    expected.subtract(sold)
    for (marker, is_sale), group in calls_by_marker.items():
        sales = -on_hand[marker] % MARKER_QUANTITY
        times = sales if is_sale else (on_hand[marker] + sales) // MARKER_QUANTITY
        outcomes = {call.outcome for call in group}
        if not (DONE in outcomes) <= times <= (not outcomes.isdisjoint((DONE, *UNKNOWN_OUTCOMES))):
            yield f"{group[0].event} of {marker} was made {times} times, and its calls reported {outcomes}"
        for article, quantity in group[0].cart.items():
            expected[article] += times * (-quantity if is_sale else quantity)

    for article in ARTICLES:
        if on_hand.get(article, 0) != expected[article]:
            yield f"{on_hand.get(article, 0)} of {article} are on the shelf, and not {expected[article]}"
