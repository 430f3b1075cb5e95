"""Replays the log of a `Stock`, and compares it with the result of each call."""

from __future__ import annotations

import bisect
import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from tests.long.history.stock_calls import (
    DONE,
    HOT_ARTICLES,
    LIMIT,
    LIMITED_PREFIX,
    READS,
    UNKNOWN_OUTCOMES,
    Call,
)

__all__ = ["Change", "Replay", "inconsistencies", "inconsistent_reads"]

_INITIAL_EVENTS = ("add", "set", "adjust", "take", "reserve")
_EVENTS_WITH_CART = (*_INITIAL_EVENTS, "change", "refund")
_RESERVING_EVENTS = ("reserve", "extend", "change")
_SELLING_EVENTS = ("take", "confirm", "refund")
_ALLOWED_PREDECESSORS = {
    **dict.fromkeys(("confirm", "extend", "change", "release"), _RESERVING_EVENTS),
    "cancel": (*_RESERVING_EVENTS, *_SELLING_EVENTS),
    "refund": _SELLING_EVENTS,
}


class Change(NamedTuple):
    """An entry of the log. ``difference`` is its field "change"."""

    event: str
    id: str
    cart: Mapping[str, int]
    customer: str = ""
    until: int = 0
    refund: str = ""
    difference: Mapping[str, int] | None = None


class _StockLevel(NamedTuple):
    """An item's stored count, its reserved quantity, and the reserved quantity that outlasts the run."""

    in_key: int
    held: int
    held_for_long: int


_MatchKey = tuple[str, str, tuple[tuple[str, int], ...], str]


def _match_key(record: Call | Change) -> _MatchKey:
    """Return the fields that match a call with its log entry."""
    cart = tuple(sorted(record.cart.items())) if record.event in _EVENTS_WITH_CART else ()
    return (
        record.event,
        record.id,
        cart,
        record.customer if record.event in _INITIAL_EVENTS else record.refund,
    )


class Replay:
    """The state of a stock after the changes in its log. No reservation that ends after ``last_ms`` has
    expired.

    Attributes:
        available, sold: quantities by article.
        holds: by article, the last change of each open reservation, by its id.
        states: the last event of each order.
        counts_after: by match key, the available counts after each entry with that key.
        keys: the match key of each entry; see `_match_key`.
        levels: the stock levels of the hot articles, before the first entry and after each entry.
        violations: the changes that must not have been made.
    """

    def __init__(self, changes: Iterable[Change], last_ms: int = 0) -> None:
        self.available, self.sold = Counter[str](), Counter[str]()
        self.holds: defaultdict[str, dict[str, Change]] = defaultdict(dict)
        self.states: dict[str, str] = {}
        self.counts_after: defaultdict[_MatchKey, list[dict[str, int]]] = defaultdict(list)
        self.keys: list[_MatchKey] = []
        self.levels = [dict.fromkeys(HOT_ARTICLES, _StockLevel(0, 0, 0))]
        self.violations: list[str] = []
        self._last_ms = last_ms
        self._carts: defaultdict[str, Counter[str]] = defaultdict(Counter)  # each order's current cart
        self._bought = Counter[tuple[str, str]]()  # by customer and article, since the limits were reset
        self._sold_since_reset: set[str] = set()

        for change in changes:
            self._apply(change)
            self.keys.append(_match_key(change))
            self.counts_after[_match_key(change)].append(
                {article: self.available[article] for article in change.cart}
            )
            self.levels.append({article: self._level(article) for article in HOT_ARTICLES})

    def reserved(self, article: str, after_ms: int = 0) -> int:
        """Return the quantity in the reservations that end after ``after_ms``."""
        return sum(hold.cart[article] for hold in self.holds[article].values() if hold.until > after_ms)

    def limit_usage(self, customer: str, article: str, after_ms: int = 0) -> int:
        """Return a customer's purchases of an item, plus the reservations that end after ``after_ms``."""
        own = [hold for hold in self.holds[article].values() if hold.customer == customer]
        return self._bought[customer, article] + sum(one.cart[article] for one in own if one.until > after_ms)

    def _level(self, article: str) -> _StockLevel:
        return _StockLevel(
            self.available[article], self.reserved(article), self.reserved(article, self._last_ms)
        )

    def _apply(self, change: Change) -> None:
        event, before = change.event, self.states.get(change.id)
        if before not in _ALLOWED_PREDECESSORS.get(event, (None,)):
            self.violations.append(f"order {change.id} has {event} after {before}")
            return
        if change.id:
            self.states[change.id] = event

        if event == "reset_limits":
            self._bought.clear()
            self._sold_since_reset.clear()
        elif event == "expire":
            self._expire(change)
        elif event == "add":
            self.available.update(change.cart)
        elif event == "adjust":
            self._apply_difference(change, dict(change.cart))
            if any(
                delta < 0 and self.available[one] + self.reserved(one) < 0
                for one, delta in change.cart.items()
            ):
                self.violations.append(f"{change} has taken more than the shelf had")
        elif event == "set":
            on_hand = {article: self.available[article] + self.reserved(article) for article in change.cart}
            self._apply_difference(
                change, {article: change.cart[article] - on_hand[article] for article in on_hand}
            )
        else:
            self._move(change, before)

    def _apply_difference(self, change: Change, difference: dict[str, int]) -> None:
        self.available.update(difference)
        # Compare as Counters to ignore zeros: an entry lists 0 for items that a concurrent change removed.
        if change.difference is not None and Counter(change.difference) != Counter(difference):
            self.violations.append(f"{change} has changed the counts by {difference}")

    def _move(self, change: Change, before: str | None) -> None:
        """Move an order's items from their previous state (reserved or sold) to the state after the
        change.
        """
        old = self._carts.pop(change.id, Counter())
        cart = Counter(change.cart)
        if change.event == "refund":
            new = old - cart
            is_consistent = cart <= old
        else:
            new = Counter() if change.event in ("cancel", "release") else cart
            is_consistent = before is None or change.event == "change" or cart == old
        if not is_consistent:
            self.violations.append(f"{change} is of an order that holds {dict(old)}")
        if change.id:
            self._carts[change.id] = new

        if before in _RESERVING_EVENTS:
            for article in old:
                del self.holds[article][change.id]
        else:
            self._sell(change, old, -1)
        if change.event in ("take", "confirm"):
            self._sold_since_reset.add(change.id)
        if change.event in _RESERVING_EVENTS:
            for article in new:
                self.holds[article][change.id] = change
        else:
            self._sell(change, new, 1)

        self._apply_difference(change, {article: old[article] - new[article] for article in old | new})
        for article in new - old:
            self._check_taken(change, article)

    def _sell(self, change: Change, cart: Mapping[str, int], sign: int) -> None:
        for article, quantity in cart.items():
            self.sold[article] += sign * quantity
            if change.id in self._sold_since_reset:
                self._bought[change.customer, article] += sign * quantity

    def _check_taken(self, change: Change, article: str) -> None:
        if self.available[article] < 0:
            self.violations.append(f"{change} leaves {self.available[article]} of {article}")
        if (
            change.customer.startswith(LIMITED_PREFIX)
            and (limit_usage := self.limit_usage(change.customer, article)) > LIMIT
        ):
            self.violations.append(f"{change} gives its customer {limit_usage} of {article}")

    def _expire(self, change: Change) -> None:
        ((article, quantity),) = change.cart.items()
        expired = [hold for hold in self.holds[article].values() if hold.until <= change.until]
        for hold in expired:
            del self.holds[article][hold.id]
            self.states[hold.id] = "expire"
        self.available[article] += quantity
        if quantity != (held := sum(hold.cart[article] for hold in expired)):
            self.violations.append(
                f"{quantity} of {article} came back at {change.until}, and {held} had expired"
            )


# ---- changes ----


def _group_by_key(calls: Iterable[Call]) -> dict[_MatchKey, list[Call]]:
    calls_by_key: dict[_MatchKey, list[Call]] = {}
    for call in calls:
        if call.event not in READS:
            calls_by_key.setdefault(_match_key(call), []).append(call)
    return calls_by_key


def _clamp_to_zero(counts: Mapping[str, int]) -> dict[str, int]:
    """Replace negative counts, which a `set` can cause, with 0. Only some releases report them."""
    return {article: max(0, count) for article, count in counts.items()}


def inconsistencies(calls: Iterable[Call], replay: Replay) -> Iterator[str]:
    """Yield the differences between the log and the results of the calls that write."""
    calls_by_key = _group_by_key(calls)
    yield from (
        f"nobody has called {key}"
        for key in replay.counts_after
        if key not in calls_by_key and key[0] != "expire"
    )
    for key, equal_calls in calls_by_key.items():
        event, id, *_ = key
        counts_after = [_clamp_to_zero(counts) for counts in replay.counts_after.get(key, [])]
        min_entries, max_entries = _entry_count_bounds(
            equal_calls, calls_by_key.get(("confirm", id, (), ""), [])
        )
        if not min_entries <= len(counts_after) <= max_entries:
            outcomes = dict(Counter(call.outcome for call in equal_calls))
            yield f"{key} is in the log {len(counts_after)} times, and its calls reported {outcomes}"

        # A `change` to the cart that the order already has returns the counts of another entry.
        has_counts = (
            counts_after
            and event in _EVENTS_WITH_CART
            and (event != "change" or len(equal_calls) == len(counts_after))
        )
        for call in equal_calls:
            if call.outcome == DONE and has_counts and _clamp_to_zero(call.result) not in counts_after:
                yield f"{call} has other counts than the log: {counts_after[:3]}"
            if call.result == "expired" and replay.states.get(id) not in (*_RESERVING_EVENTS, "expire"):
                yield f"order {id} was told that it has expired, and has {replay.states.get(id)}"


def _entry_count_bounds(equal_calls: list[Call], confirms: list[Call]) -> tuple[int, int]:
    """Return the minimum and maximum number of log entries that identical calls may have written."""
    event = equal_calls[0].event
    done = [call for call in equal_calls if call.outcome == DONE and call.result is not False]
    max_entries = len(done) + sum(
        call.outcome in UNKNOWN_OUTCOMES or call.may_have_applied_before_retry for call in equal_calls
    )
    if event == "extend":  # extending a sold order writes no log entry
        return sum(all(call.end_index < one.start_index for one in confirms) for call in done), max_entries
    if event == "change":  # a change to the current cart writes no log entry
        return 0, max_entries
    if event in ("cancel", "release"):  # only one of the calls may end the order and return True
        return len(done), min(max_entries, 1)

    has_id = equal_calls[0].refund if event == "refund" else equal_calls[0].id
    return (min(len(done), 1), min(max_entries, 1)) if has_id else (len(done), max_entries)


# ---- reads ----


def inconsistent_reads(calls: list[Call], replay: Replay) -> Iterator[str]:
    """Yield the results of ``available`` and ``counts`` that match no state of the log during the call."""
    calls_by_key = _group_by_key(calls)
    never = 1 + max(max(call.start_index, call.end_index) for call in calls)
    earliest, latest = [], []  # the positions in the call log between which each entry was written
    for key in replay.keys:
        equal_calls = calls_by_key.get(key, [])
        end_indexes = [
            call.end_index
            for call in equal_calls
            if call.outcome == DONE and key[0] in _INITIAL_EVENTS and key[1]
        ]
        earliest.append(min((call.start_index for call in equal_calls), default=0))
        latest.append(min(end_indexes, default=never))
    earliest = list(itertools.accumulate(earliest, max))
    latest = list(itertools.accumulate(reversed(latest), min))[::-1]

    for call in calls:
        if call.event in ("available", "counts") and call.outcome == DONE:
            first = bisect.bisect_left(latest, call.start_index)
            last = bisect.bisect_left(earliest, call.end_index)
            if not any(_is_consistent_read(call, levels) for levels in replay.levels[first : last + 1]):
                yield f"{call} fits none of the entries {first} to {last} of the log"


def _is_consistent_read(read: Call, levels: Mapping[str, _StockLevel]) -> bool:
    """Whether a read's result matches these levels, allowing for expiries that are not logged yet."""
    for article in read.cart:
        in_key, held, held_for_long = levels[article]
        available, reserved = read.result[article] if read.event == "counts" else (read.result, None)
        possible = [one for one in range(held_for_long, held + 1) if reserved in (None, one)]
        if max(0, available) not in [max(0, in_key + held - one) for one in possible]:
            return False
    return True
