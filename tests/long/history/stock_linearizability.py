"""Checks that the calls of each order are linearizable, against a model of an order. This needs no log.

There must be a sequence of the calls in which the model gives each its result, and in which no call precedes
one that had ended before it began. A call with an unknown outcome may be anywhere after its start, or
missing. A short reservation may expire at any point.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from tests.long.history.stock_calls import DONE, LONG_TTL, UNKNOWN_OUTCOMES, Call

__all__ = ["non_linearizable_orders"]

_ORDER_EVENTS = ("take", "reserve", "confirm", "extend", "change", "cancel", "release", "refund", "order")
_SHORTAGE_OUTCOMES = ("OutOfStock", "OverLimit")
_STATES_WITHOUT_ORDER = {"unknown": ("unknown",), "barred": ("unknown", "cancelled")}
"""The allowed `OrderEnded.state` values for an id without an order. "barred": cancelled before any use."""


class _Order(NamedTuple):
    state: str = "unknown"
    cart: frozenset[tuple[str, int]] = frozenset()
    may_expire: bool = False
    refunds: frozenset[str] = frozenset()

    def with_final_state(self, state: str) -> _Order:
        return _Order(state, refunds=self.refunds)


def _frozen(cart: Mapping[str, int]) -> frozenset[tuple[str, int]]:
    return frozenset(cart.items())


def _apply(order: _Order, call: Call) -> tuple[str, _Order]:
    """Return the model's outcome of a call and the resulting order, assuming that the stock suffices."""
    event = call.event
    is_reserved = order.state == "reserved"
    if event == "order" or call.refund in order.refunds:
        return DONE, order

    if event in ("cancel", "release"):
        if order.state == "unknown":
            return DONE, _Order("barred")
        has_goods = is_reserved or (order.state == "sold" and event == "cancel")
        return DONE, order.with_final_state("cancelled") if has_goods else order

    if order.state == "unknown" and event == "take":
        return DONE, _Order("sold", _frozen(call.cart))
    if order.state == "unknown" and event == "reserve":
        return DONE, _Order("reserved", _frozen(call.cart), call.ttl < LONG_TTL)
    if order.state not in ("reserved", "sold"):
        return "OrderEnded", order

    if event == "refund":
        return _refund(order, call)
    if event == "change" and is_reserved:
        return DONE, order._replace(cart=_frozen(call.cart))
    if event == "change":
        return DONE if order.cart == _frozen(call.cart) else "OrderMismatch", order
    if event == "confirm" and is_reserved:
        return DONE, _Order("sold", order.cart)
    if event == "extend" and is_reserved:
        return DONE, order._replace(may_expire=call.ttl < LONG_TTL)
    return DONE, order


def _refund(order: _Order, call: Call) -> tuple[str, _Order]:
    sold = Counter(dict(order.cart))
    part = Counter(call.cart)
    if order.state == "reserved" or not part <= sold:
        return "OrderMismatch", order

    rest = sold - part
    refunds = order.refunds | {call.refund} if call.refund else order.refunds
    return DONE, _Order("sold" if rest else "cancelled", _frozen(rest), refunds=refunds)


def _order_after(order: _Order, call: Call) -> _Order | None:
    """Return the order after a call, or None if the call's result is impossible for this order."""
    outcome, after = _apply(order, call)
    if call.outcome in UNKNOWN_OUTCOMES:
        return after
    if call.outcome in _SHORTAGE_OUTCOMES:
        return order if after.cart != order.cart and after.cart else None
    if call.event == "change" and call.outcome == "OrderMismatch":
        return order if order.state == "sold" else None
    if call.outcome != outcome:
        return None

    if outcome == "OrderEnded":
        is_consistent = call.result in _STATES_WITHOUT_ORDER.get(order.state, (order.state,))
    elif call.event in ("cancel", "release"):
        is_consistent = call.result == (after.cart != order.cart)
    elif call.event == "order":
        is_consistent = call.result == (
            None if order.state in _STATES_WITHOUT_ORDER else [call.id, order.state, dict(order.cart)]
        )
    else:
        is_consistent = True
    return after if is_consistent else None


def _end_of(call: Call) -> float:
    return math.inf if call.outcome in UNKNOWN_OUTCOMES else call.end_index


def _is_read_only(call: Call) -> bool:
    return call.event == "order" or call.outcome not in (DONE, *UNKNOWN_OUTCOMES)


def _is_linearizable(calls: list[Call]) -> bool:
    """Search depth-first for a valid sequence of the calls."""
    calls = sorted(calls, key=_end_of)
    signatures = [repr(replace(call, start_index=0, end_index=0)) for call in calls]
    stack = [(_Order(), tuple(range(len(calls))))]
    seen = set(stack)
    while stack:
        order, remaining = stack.pop()
        if not remaining or calls[remaining[0]].outcome in UNKNOWN_OUTCOMES:
            return True

        for step in _next_steps(order, remaining, calls, signatures):
            if step not in seen:
                seen.add(step)
                stack.append(step)
    return False


def _next_steps(
    order: _Order, remaining: tuple[int, ...], calls: list[Call], signatures: list[str]
) -> list[tuple[_Order, tuple[int, ...]]]:
    """Return the possible next steps, the likeliest last. Among identical calls, only the first to end needs
    to be tried.
    """
    steps = [(order.with_final_state("expired"), remaining)] if order.may_expire else []
    ready = {
        signatures[index]: index
        for index in reversed(remaining)
        if calls[index].start_index <= calls[remaining[0]].end_index
    }
    for index in sorted(ready.values(), reverse=True):
        call = calls[index]
        after = _order_after(order, call)
        if after is None or (after == order and call.outcome in UNKNOWN_OUTCOMES):
            continue

        step = after, tuple(other for other in remaining if other != index)
        may_matter_later = call.event in ("change", "extend", "refund") and not _is_read_only(call)
        if after == order and not may_matter_later:
            return [step]
        steps.append(step)
    return steps


def _split_by_order(call: Call) -> Iterator[Call]:
    """Split a call into calls that each concern a single order."""
    if call.event == "reservations" and call.outcome == DONE:
        for order in call.result:
            yield replace(call, event="order", id=order[0], cart={}, result=order)
    elif call.event in _ORDER_EVENTS and call.id and call.outcome != "NodesUnavailable":
        yield call
        if call.may_have_applied_before_retry:
            yield replace(call, outcome=UNKNOWN_OUTCOMES[0], result=None)


def non_linearizable_orders(calls: Iterable[Call]) -> Iterator[str]:
    """Yield the orders of one stock whose results match no sequence of their calls."""
    by_id: defaultdict[str, list[Call]] = defaultdict(list)
    for call in calls:
        for part in _split_by_order(call):
            by_id[part.id].append(part)

    for id, order_calls in by_id.items():
        first_results = [
            call.result for call in order_calls if call.event in ("take", "reserve") and call.outcome == DONE
        ]
        if any(result != first_results[0] for result in first_results):
            yield f"the repeats of order {id} have got different answers: {first_results}"
        if not _is_linearizable(order_calls):
            summary = [
                (call.event, call.cart, call.outcome, call.result, call.start_index, call.end_index)
                for call in order_calls
            ]
            yield f"no sequence explains the results of order {id}: {summary}"
