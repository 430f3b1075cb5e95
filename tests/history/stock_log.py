"""The log of a `Stock`, replayed, and compared with what each call was told."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

__all__ = ["DONE", "LIMIT", "LIMITED", "Call", "Change", "Replay", "disagreements"]

LIMIT, LIMITED = 5, "limited"  # each call for a customer whose name begins like this has that limit
DONE = "done"
OPEN = ("killed", "cancelled", "OutcomeUnknown")
"""The outcomes of a call that may have changed the stock."""
REFUSED = ("OutOfStock", "OverLimit", "OrderEnded", "NodesUnavailable")
_WITH_CART = ("add", "take", "reserve")


class Change(NamedTuple):
    """An entry of the log."""

    event: str
    id: str
    cart: Mapping[str, int]
    customer: str = ""
    until: int = 0


@dataclass
class Call:
    """A call, and what its caller was told.

    Attributes:
        outcome: `DONE`, or one of `OPEN` or `REFUSED`.
        answer: what it has returned, or the ``state`` of `OrderEnded`.
        begun, ended: its place in time among all calls.
    """

    event: str
    id: str = ""
    cart: Mapping[str, int] = field(default_factory=dict)
    customer: str = ""
    outcome: str = "killed"
    answer: object = None
    begun: int = 0
    ended: int = 0


_Key = tuple[str, str, tuple[tuple[str, int], ...], str]


def _key(one: Call | Change) -> _Key:
    """What a call has in common with its entry."""
    if one.event in _WITH_CART:
        return one.event, one.id, tuple(sorted(one.cart.items())), one.customer
    return one.event, one.id, (), ""


class Replay:
    """Where the goods are after the changes of a log.

    Attributes:
        added, available, sold: quantities by article.
        holds: by article, the change that began or last extended each open reservation, by its id.
        states: the last event of each order.
        left: for each kind of change, the counts that each of its entries has left.
        wrong: the changes that must not have been made.
    """

    def __init__(self, changes: Iterable[Change]) -> None:
        self.added, self.available, self.sold = Counter[str](), Counter[str](), Counter[str]()
        self.holds: defaultdict[str, dict[str, Change]] = defaultdict(dict)
        self.states: dict[str, str] = {}
        self.left: defaultdict[_Key, list[dict[str, int]]] = defaultdict(list)
        self.wrong: list[str] = []
        self._shares = Counter[tuple[str, str]]()
        for change in changes:
            self._apply(change)
            self.left[_key(change)].append({article: self.available[article] for article in change.cart})

    def reserved(self, article: str, after_ms: int = 0) -> int:
        """How much the reservations hold that end after this time."""
        return sum(hold.cart[article] for hold in self.holds[article].values() if hold.until > after_ms)

    def _apply(self, change: Change) -> None:
        event, before = change.event, self.states.get(change.id)
        may_follow = {
            "confirm": ("reserve", "extend"),
            "extend": ("reserve", "extend"),
            "cancel": ("reserve", "extend", "take", "confirm"),
        }
        if before not in may_follow.get(event, (None,)):
            self.wrong.append(f"order {change.id} has {event} after {before}")
            return
        if change.id:
            self.states[change.id] = event
        for article, quantity in change.cart.items():
            if event == "add":
                self.added[article] += quantity
                self.available[article] += quantity
            elif event == "expire":
                self._expire(article, quantity, change.until)
            else:
                self._move(change, article, quantity, before)

    def _move(self, change: Change, article: str, quantity: int, before: str | None) -> None:
        """Take goods from where the order has them, and put them where the change says."""
        share = change.customer, article
        if before is None:
            self.available[article] -= quantity
            self._shares[share] += quantity
            if self.available[article] < 0:
                self.wrong.append(f"{change} leaves {self.available[article]} of {article}")
            if change.customer.startswith(LIMITED) and self._shares[share] > LIMIT:
                self.wrong.append(f"{change} gives its customer {self._shares[share]} of {article}")
        elif before in ("reserve", "extend"):
            del self.holds[article][change.id]
        else:
            self.sold[article] -= quantity
        if change.event == "cancel":
            self.available[article] += quantity
            self._shares[share] -= quantity
        elif change.event in ("reserve", "extend"):
            self.holds[article][change.id] = change
        else:
            self.sold[article] += quantity

    def _expire(self, article: str, quantity: int, until: int) -> None:
        ended = [hold for hold in self.holds[article].values() if hold.until <= until]
        for hold in ended:
            del self.holds[article][hold.id]
            self.states[hold.id] = "expire"
            self._shares[hold.customer, article] -= hold.cart[article]
        self.available[article] += quantity
        if quantity != (held := sum(hold.cart[article] for hold in ended)):
            self.wrong.append(f"{quantity} of {article} came back at {until}, and {held} had expired")


def disagreements(calls: Iterable[Call], replay: Replay) -> Iterator[str]:
    """Where the log differs from what the calls were told."""
    alike: defaultdict[_Key, list[Call]] = defaultdict(list)
    for call in calls:
        alike[_key(call)].append(call)
        if call.outcome not in (DONE, *OPEN, *REFUSED):
            yield f"{call} has an outcome that no fault explains"
    yield from (f"nobody has called {key}" for key in replay.left if key not in alike and key[0] != "expire")
    for key, same in alike.items():
        event, id, *_ = key
        left = replay.left.get(key, [])
        least, most = _bounds(same, alike.get(("confirm", id, (), ""), []))
        if not least <= len(left) <= most:
            outcomes = dict(Counter(call.outcome for call in same))
            yield f"{key} is in the log {len(left)} times, and its calls were told {outcomes}"
        for call in same:
            if call.outcome == DONE and event in _WITH_CART and left and call.answer not in left:
                yield f"{call} has other counts than the log: {left[:3]}"
            if call.answer == "expired" and replay.states.get(id) not in ("reserve", "extend", "expire"):
                yield f"order {id} was told that it has expired, and has {replay.states.get(id)}"


def _bounds(same: list[Call], confirms: list[Call]) -> tuple[int, int]:
    """How many entries equal calls may have written: at least, and at most."""
    event, id = same[0].event, same[0].id
    done = [call for call in same if call.outcome == DONE and call.answer is not False]
    most = len(done) + sum(call.outcome in OPEN for call in same)
    if event == "extend":  # it writes nothing once the goods are sold
        return sum(all(call.ended < one.begun for one in confirms) for call in done), most
    if event == "cancel":  # only one may return True
        return len(done), min(most, 1)
    return (min(len(done), 1), min(most, 1)) if id else (len(done), most)
