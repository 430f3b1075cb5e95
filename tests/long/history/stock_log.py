"""The log of a `Stock`, replayed, and compared with what each call was told."""

from __future__ import annotations

import bisect
import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from tests.long.history.stock_calls import DONE, HOT, LIMIT, LIMITED, OPEN, READS, Call

__all__ = ["Change", "Replay", "disagreements", "misreadings"]

_FIRST = ("add", "set", "adjust", "take", "reserve")
_WITH_CART = (*_FIRST, "change", "refund")
_RESERVED = ("reserve", "extend", "change")
_SOLD = ("take", "confirm", "refund")
_MAY_FOLLOW = {
    **dict.fromkeys(("confirm", "extend", "change", "release"), _RESERVED),
    "cancel": (*_RESERVED, *_SOLD),
    "refund": _SOLD,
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


class _Level(NamedTuple):
    """How much there is of an article: in its key, in all holds, and in those that outlast the history."""

    in_key: int
    held: int
    held_for_long: int


_Key = tuple[str, str, tuple[tuple[str, int], ...], str]


def _key(one: Call | Change) -> _Key:
    """What a call has in common with its entry."""
    cart = tuple(sorted(one.cart.items())) if one.event in _WITH_CART else ()
    return one.event, one.id, cart, one.customer if one.event in _FIRST else one.refund


class Replay:
    """Where the goods are after the changes of a log. No reservation that ends after ``last_ms`` has expired.

    Attributes:
        available, sold: quantities by article.
        holds: by article, the last change of each open reservation, by its id.
        states: the last event of each order.
        left: for each kind of change, the counts that each of its entries has left.
        keys: the kind of each entry.
        levels: those of the hot articles, before the first entry and after each.
        wrong: the changes that must not have been made.
    """

    def __init__(self, changes: Iterable[Change], last_ms: int = 0) -> None:
        self.available, self.sold = Counter[str](), Counter[str]()
        self.holds: defaultdict[str, dict[str, Change]] = defaultdict(dict)
        self.states: dict[str, str] = {}
        self.left: defaultdict[_Key, list[dict[str, int]]] = defaultdict(list)
        self.keys: list[_Key] = []
        self.levels = [dict.fromkeys(HOT, _Level(0, 0, 0))]
        self.wrong: list[str] = []
        self._last_ms = last_ms
        self._carts: defaultdict[str, Counter[str]] = defaultdict(Counter)  # what each order holds
        self._bought = Counter[tuple[str, str]]()  # by customer and article, since the limits were reset
        self._of_this_sale: set[str] = set()

        for change in changes:
            self._apply(change)
            self.keys.append(_key(change))
            self.left[_key(change)].append({article: self.available[article] for article in change.cart})
            self.levels.append({article: self._level(article) for article in HOT})

    def reserved(self, article: str, after_ms: int = 0) -> int:
        """How much the reservations hold that end after this time."""
        return sum(hold.cart[article] for hold in self.holds[article].values() if hold.until > after_ms)

    def share(self, customer: str, article: str, after_ms: int = 0) -> int:
        """How much counts towards the limit of a customer, with the reservations that end after this time."""
        own = [hold for hold in self.holds[article].values() if hold.customer == customer]
        return self._bought[customer, article] + sum(one.cart[article] for one in own if one.until > after_ms)

    def _level(self, article: str) -> _Level:
        return _Level(self.available[article], self.reserved(article), self.reserved(article, self._last_ms))

    def _apply(self, change: Change) -> None:
        event, before = change.event, self.states.get(change.id)
        if before not in _MAY_FOLLOW.get(event, (None,)):
            self.wrong.append(f"order {change.id} has {event} after {before}")
            return
        if change.id:
            self.states[change.id] = event

        if event == "reset_limits":
            self._bought.clear()
            self._of_this_sale.clear()
        elif event == "expire":
            self._expire(change)
        elif event == "add":
            self.available.update(change.cart)
        elif event == "adjust":
            self._count(change, dict(change.cart))
            if any(
                gone < 0 and self.available[one] + self.reserved(one) < 0 for one, gone in change.cart.items()
            ):
                self.wrong.append(f"{change} has taken more than the shelf had")
        elif event == "set":
            shelf = {article: self.available[article] + self.reserved(article) for article in change.cart}
            self._count(change, {article: change.cart[article] - shelf[article] for article in shelf})
        else:
            self._move(change, before)

    def _count(self, change: Change, difference: dict[str, int]) -> None:
        self.available.update(difference)
        # A change also lists, with 0, the articles that another change has removed meanwhile.
        if change.difference is not None and Counter(change.difference) != Counter(difference):
            self.wrong.append(f"{change} has changed the counts by {difference}")

    def _move(self, change: Change, before: str | None) -> None:
        """Take the goods from where the order has them, and put them where the change says."""
        old = self._carts.pop(change.id, Counter())
        given = Counter(change.cart)
        if change.event == "refund":
            new = old - given
            fits = given <= old
        else:
            new = Counter() if change.event in ("cancel", "release") else given
            fits = before is None or change.event == "change" or given == old
        if not fits:
            self.wrong.append(f"{change} is of an order that holds {dict(old)}")
        if change.id:
            self._carts[change.id] = new

        if before in _RESERVED:
            for article in old:
                del self.holds[article][change.id]
        else:
            self._sell(change, old, -1)
        if change.event in ("take", "confirm"):
            self._of_this_sale.add(change.id)
        if change.event in _RESERVED:
            for article in new:
                self.holds[article][change.id] = change
        else:
            self._sell(change, new, 1)

        self._count(change, {article: old[article] - new[article] for article in old | new})
        for article in new - old:
            self._check_taken(change, article)

    def _sell(self, change: Change, cart: Mapping[str, int], sign: int) -> None:
        for article, quantity in cart.items():
            self.sold[article] += sign * quantity
            if change.id in self._of_this_sale:
                self._bought[change.customer, article] += sign * quantity

    def _check_taken(self, change: Change, article: str) -> None:
        if self.available[article] < 0:
            self.wrong.append(f"{change} leaves {self.available[article]} of {article}")
        if change.customer.startswith(LIMITED) and (share := self.share(change.customer, article)) > LIMIT:
            self.wrong.append(f"{change} gives its customer {share} of {article}")

    def _expire(self, change: Change) -> None:
        ((article, quantity),) = change.cart.items()
        ended = [hold for hold in self.holds[article].values() if hold.until <= change.until]
        for hold in ended:
            del self.holds[article][hold.id]
            self.states[hold.id] = "expire"
        self.available[article] += quantity
        if quantity != (held := sum(hold.cart[article] for hold in ended)):
            self.wrong.append(f"{quantity} of {article} came back at {change.until}, and {held} had expired")


# ---- changes ----


def _by_key(calls: Iterable[Call]) -> dict[_Key, list[Call]]:
    alike: dict[_Key, list[Call]] = {}
    for call in calls:
        if call.event not in READS:
            alike.setdefault(_key(call), []).append(call)
    return alike


def _for_sale(counts: Mapping[str, int]) -> dict[str, int]:
    """After a recount a key may be negative. Releases differ in whether they say so."""
    return {article: max(0, count) for article, count in counts.items()}


def disagreements(calls: Iterable[Call], replay: Replay) -> Iterator[str]:
    """Where the log differs from what the calls that change something were told."""
    alike = _by_key(calls)
    yield from (f"nobody has called {key}" for key in replay.left if key not in alike and key[0] != "expire")
    for key, same in alike.items():
        event, id, *_ = key
        left = [_for_sale(counts) for counts in replay.left.get(key, [])]
        least, most = _bounds(same, alike.get(("confirm", id, (), ""), []))
        if not least <= len(left) <= most:
            outcomes = dict(Counter(call.outcome for call in same))
            yield f"{key} is in the log {len(left)} times, and its calls were told {outcomes}"

        # A change to the cart that the order has already gets the counts of another entry.
        has_counts = left and event in _WITH_CART and (event != "change" or len(same) == len(left))
        for call in same:
            if call.outcome == DONE and has_counts and _for_sale(call.answer) not in left:
                yield f"{call} has other counts than the log: {left[:3]}"
            if call.answer == "expired" and replay.states.get(id) not in (*_RESERVED, "expire"):
                yield f"order {id} was told that it has expired, and has {replay.states.get(id)}"


def _bounds(same: list[Call], confirms: list[Call]) -> tuple[int, int]:
    """How many entries equal calls may have written: at least, and at most."""
    event = same[0].event
    done = [call for call in same if call.outcome == DONE and call.answer is not False]
    most = len(done) + sum(call.outcome in OPEN or call.may_have_ended_since for call in same)
    if event == "extend":  # it writes nothing once the goods are sold
        return sum(all(call.ended < one.begun for one in confirms) for call in done), most
    if event == "change":  # it writes nothing if the order has that cart
        return 0, most
    if event in ("cancel", "release"):  # only one may return True
        return len(done), min(most, 1)

    has_id = same[0].refund if event == "refund" else same[0].id
    return (min(len(done), 1), min(most, 1)) if has_id else (len(done), most)


# ---- reads ----


def misreadings(calls: list[Call], replay: Replay) -> Iterator[str]:
    """The answers of ``available`` and ``counts`` that fit no point of the log while their call lasted."""
    alike = _by_key(calls)
    never = 1 + max(max(call.begun, call.ended) for call in calls)
    begun, ended = [], []  # between which places each entry was written
    for key in replay.keys:
        same = alike.get(key, [])
        answered = [call.ended for call in same if call.outcome == DONE and key[0] in _FIRST and key[1]]
        begun.append(min((call.begun for call in same), default=0))
        ended.append(min(answered, default=never))
    begun = list(itertools.accumulate(begun, max))
    ended = list(itertools.accumulate(reversed(ended), min))[::-1]

    for call in calls:
        if call.event in ("available", "counts") and call.outcome == DONE:
            first = bisect.bisect_left(ended, call.begun)
            last = bisect.bisect_left(begun, call.ended)
            if not any(_fits(call, levels) for levels in replay.levels[first : last + 1]):
                yield f"{call} fits none of the entries {first} to {last} of the log"


def _fits(read: Call, levels: Mapping[str, _Level]) -> bool:
    """Whether a read can have found these levels. Any short hold may have expired without an entry."""
    for article in read.cart:
        in_key, held, held_for_long = levels[article]
        available, reserved = read.answer[article] if read.event == "counts" else (read.answer, None)
        possible = [one for one in range(held_for_long, held + 1) if reserved in (None, one)]
        if max(0, available) not in [max(0, in_key + held - one) for one in possible]:
            return False
    return True
