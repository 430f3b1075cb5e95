"""The goods of a `Stock` without a log, added up from its orders and tickets after the last call."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping

from tests.long.history.stock_calls import ARTICLES, DONE, OPEN, TICKET, TICKETS, Call

__all__ = ["missing_goods", "ticket_of"]


def ticket_of(call: Call) -> str | None:
    """The article whose count tells how often this call was made, if it has one."""
    return next((article for article in call.cart if article.startswith(TICKET)), None)


def missing_goods(calls: Iterable[Call], shelf: Mapping[str, int], sold: Mapping[str, int]) -> Iterator[str]:
    """The calls that were made too often or too rarely, and the articles that do not add up.

    Args:
        calls: all calls of the stock.
        shelf: how much is available or reserved of each article, and of each ticket.
        sold: how much the sold orders hold. A sale without an id is no order.
    """
    alike: defaultdict[tuple[str, bool], list[Call]] = defaultdict(list)
    for call in calls:
        if ticket := ticket_of(call):
            alike[ticket, call.event == "take"].append(call)

    expected = Counter[str]()
    expected.subtract(sold)
    for (ticket, is_sale), same in alike.items():
        sales = -shelf[ticket] % TICKETS
        times = sales if is_sale else (shelf[ticket] + sales) // TICKETS
        outcomes = {call.outcome for call in same}
        if not (DONE in outcomes) <= times <= (not outcomes.isdisjoint((DONE, *OPEN))):
            yield f"{same[0].event} of {ticket} was made {times} times, and its calls were told {outcomes}"
        for article, quantity in same[0].cart.items():
            expected[article] += times * (-quantity if is_sale else quantity)

    for article in ARTICLES:
        if shelf.get(article, 0) != expected[article]:
            yield f"{shelf.get(article, 0)} of {article} are on the shelf, and not {expected[article]}"
