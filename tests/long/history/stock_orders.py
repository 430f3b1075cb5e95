"""What the calls of each order were told, compared with a model of an order. This needs no log.

There must be a sequence of the calls in which the model gives each its answer, and in which no call precedes
one that had ended before it began. A call with an open outcome may be anywhere after its beginning, or
missing. A short reservation may expire at any point.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from tests.long.history.stock_calls import DONE, LONG_TTL, OPEN, Call

__all__ = ["impossible_orders"]

_OF_AN_ORDER = ("take", "reserve", "confirm", "extend", "change", "cancel", "release", "refund", "order")
_TOO_LITTLE = ("OutOfStock", "OverLimit")
_ENDINGS = {"unknown": ("unknown",), "barred": ("unknown", "cancelled")}
"""The `OrderEnded.state` for an id without an order. It is barred if it was cancelled while unknown."""


class _Order(NamedTuple):
    state: str = "unknown"
    cart: frozenset[tuple[str, int]] = frozenset()
    may_expire: bool = False
    refunds: frozenset[str] = frozenset()

    def ended(self, state: str) -> _Order:
        return _Order(state, refunds=self.refunds)


def _frozen(cart: Mapping[str, int]) -> frozenset[tuple[str, int]]:
    return frozenset(cart.items())


def _apply(order: _Order, call: Call) -> tuple[str, _Order]:
    """The outcome of a call if there are enough goods, and the order afterwards."""
    event = call.event
    is_reserved = order.state == "reserved"
    if event == "order" or call.refund in order.refunds:
        return DONE, order

    if event in ("cancel", "release"):
        if order.state == "unknown":
            return DONE, _Order("barred")
        has_goods = is_reserved or (order.state == "sold" and event == "cancel")
        return DONE, order.ended("cancelled") if has_goods else order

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


def _after(order: _Order, call: Call) -> _Order | None:
    """The order after a call; None if the call cannot have got its answer from this one."""
    outcome, after = _apply(order, call)
    if call.outcome in OPEN:
        return after
    if call.outcome in _TOO_LITTLE:
        return order if after.cart != order.cart and after.cart else None
    if call.event == "change" and call.outcome == "OrderMismatch":
        return order if order.state == "sold" else None
    if call.outcome != outcome:
        return None

    if outcome == "OrderEnded":
        fits = call.answer in _ENDINGS.get(order.state, (order.state,))
    elif call.event in ("cancel", "release"):
        fits = call.answer == (after.cart != order.cart)
    elif call.event == "order":
        fits = call.answer == (None if order.state in _ENDINGS else [call.id, order.state, dict(order.cart)])
    else:
        fits = True
    return after if fits else None


def _end_of(call: Call) -> float:
    return math.inf if call.outcome in OPEN else call.ended


def _only_looks(call: Call) -> bool:
    return call.event == "order" or call.outcome not in (DONE, *OPEN)


def _is_possible(calls: list[Call]) -> bool:
    """Search for a sequence, depth first."""
    calls = sorted(calls, key=_end_of)
    kinds = [repr(replace(call, begun=0, ended=0)) for call in calls]
    stack = [(_Order(), tuple(range(len(calls))))]
    seen = set(stack)
    while stack:
        order, left = stack.pop()
        if not left or calls[left[0]].outcome in OPEN:
            return True

        for step in _steps(order, left, calls, kinds):
            if step not in seen:
                seen.add(step)
                stack.append(step)
    return False


def _steps(
    order: _Order, left: tuple[int, ...], calls: list[Call], kinds: list[str]
) -> list[tuple[_Order, tuple[int, ...]]]:
    """What may come next, the likeliest last. Of equal calls, only the first to end needs to be tried."""
    steps = [(order.ended("expired"), left)] if order.may_expire else []
    ready = {kinds[at]: at for at in reversed(left) if calls[at].begun <= calls[left[0]].ended}
    for at in sorted(ready.values(), reverse=True):
        call = calls[at]
        after = _after(order, call)
        if after is None or (after == order and call.outcome in OPEN):
            continue

        step = after, tuple(other for other in left if other != at)
        may_matter_later = call.event in ("change", "extend", "refund") and not _only_looks(call)
        if after == order and not may_matter_later:
            return [step]
        steps.append(step)
    return steps


def _parts_of(call: Call) -> Iterator[Call]:
    """What a call says about single orders."""
    if call.event == "reservations" and call.outcome == DONE:
        for order in call.answer:
            yield replace(call, event="order", id=order[0], cart={}, answer=order)
    elif call.event in _OF_AN_ORDER and call.id and call.outcome != "NodesUnavailable":
        yield call
        if call.may_have_ended_since:
            yield replace(call, outcome=OPEN[0], answer=None)


def impossible_orders(calls: Iterable[Call]) -> Iterator[str]:
    """The orders of one stock whose answers fit no sequence of their calls."""
    by_id: defaultdict[str, list[Call]] = defaultdict(list)
    for call in calls:
        for part in _parts_of(call):
            by_id[part.id].append(part)

    for id, own in by_id.items():
        firsts = [call.answer for call in own if call.event in ("take", "reserve") and call.outcome == DONE]
        if any(answer != firsts[0] for answer in firsts):
            yield f"the repeats of order {id} have got different answers: {firsts}"
        if not _is_possible(own):
            told = [
                (call.event, call.cart, call.outcome, call.answer, call.begun, call.ended) for call in own
            ]
            yield f"no sequence explains what order {id} was told: {told}"
