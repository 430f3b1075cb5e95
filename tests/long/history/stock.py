"""Processes that share two stocks while they, the server and the network fail, and the checks afterwards.

The server keeps its data. `stock_clerk` makes the calls. One stock has a log, which `stock_log` replays. The
other has none, so that its sales take the shortest way through the script; `stock_sums` adds up its goods. In
both, `stock_orders` compares the answers about each order with a model.

There are three settings: all processes talk to the server; they talk to twemproxy, which has several
connections to it and so may reorder their requests; or half of them run an earlier release.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial

import redis

import redbolt
from redbolt.local import LocalNode
from tests.long.history.books import ENGINES, Books, Way
from tests.long.history.clerk import END
from tests.long.history.found import Found
from tests.long.history.outages import Outages, slowly_loading_node
from tests.long.history.stock_calls import (
    ARTICLES,
    DONE,
    HOT,
    LIMIT,
    LIMITED,
    LOGGED,
    LOGS,
    OPEN,
    READS,
    REFUSED,
    SHORT_TTLS,
    UNLOGGED,
    Call,
    calls_in,
)
from tests.long.history.stock_log import Change, Replay, disagreements, misreadings
from tests.long.history.stock_orders import impossible_orders
from tests.long.history.stock_sums import missing_goods, ticket_of
from tests.long.history.trouble import Trouble
from tests.long.history.twemproxy import reordering_proxy
from tests.support import old_release
from tests.support.clients import eventually, raw
from tests.support.proxy import FaultProxy

__all__ = ["STOCKS", "play_stock"]

LONG_FAULT = 0.6  # seconds
OLD_RELEASE = "0.1.0-4"
AFTER_AN_UPGRADE = ("change", "refund", "reset_limits")
"""The calls that must wait until no process of that release is left."""
NEW_CALLS = (*AFTER_AN_UPGRADE, "release", "set", "adjust", "counts", "order", "reservations")
LEAST_DONE = 2000  # calls; a slow machine takes longer for them
USUAL = "usual sales"
LEAST = {
    **dict.fromkeys(("add", "take", "reserve", "confirm", "cancel", "expire", USUAL), 10),
    **dict.fromkeys(("refund", "set", "adjust", "available", "counts", "order"), 5),
    **dict.fromkeys(("OutOfStock", "OverLimit", "OrderEnded", "cancelled", "without an id", "repeated"), 5),
    **dict.fromkeys(("OutcomeUnknown", "NodesUnavailable", "changes answered by the proxy"), 1),
    **dict.fromkeys(("extend", "release", "change", "reset_limits", "reservations"), 1),
}


class _Outages(Outages):
    """The faults of `Trouble`, and those of `Outages` that need no lock."""

    def _faults(self) -> dict[str, Callable[[int, float], object]]:
        return Trouble._faults(self) | {
            "cut for long": lambda at, _: self._cut(at, LONG_FAULT),
            "silent for long": lambda at, _: self._through(at, LONG_FAULT, lambda one: one.blackhole("down")),
            "errors for changes": partial(self._answer_with_errors, "changes", b"DONE"),
            "errors for any command": partial(self._answer_with_errors, "other commands", b""),
        }

    def _restart(self, at: int, seconds: float) -> None:
        self._nodes[at].kill()
        self._start_slowly(at, seconds, "LOADING after a call")


class _OutagesBehindTwemproxy(_Outages):
    loading_shows_within = 0.0  # twemproxy does not pass it on


class _Books(Books):
    title = "stock"
    ways = tuple(Way(kind, *callers) for kind in ENGINES for callers in ((3, 0), (1, 3)))
    least = LEAST
    outages = _Outages
    old_places: tuple[int, ...] = ()
    left_out: tuple[str, ...] = ()
    old_version = OLD_RELEASE
    old_lacks: tuple[str, ...] = NEW_CALLS

    def _start_node(self, stack: ExitStack) -> LocalNode:
        return slowly_loading_node(stack, "--appendfsync", "always")

    def _start_trouble(self, near: FaultProxy, far: FaultProxy) -> Trouble:
        return self.outages(self._folder, [self._node], [(near, far)], self._clerks, self._start)

    def _have_begun(self) -> bool:
        return len({name.partition(".")[0] for name in calls_in(self._log)}) == len(self.ways)

    def _start(self, at: int) -> subprocess.Popen[str]:
        self._lives += 1
        is_old = at in self.old_places
        settings = {
            **self.ways[at]._asdict(), "name": f"{at}.{self._lives}", "url": self._url,
            "told": str(self._log), "end": str(self._folder / END), "mistake": self._mistake,
            "is_old": is_old, "left_out": self.old_lacks if is_old else self.left_out,
        }  # fmt: skip
        if is_old or self._mistake is not None:
            settings["engine_kind"] = "pure"

        argv = [sys.executable, "-m", "tests.long.history.stock_clerk", json.dumps(settings)]
        environment = old_release.environment(self.old_version) if is_old else None
        return subprocess.Popen(argv, stderr=subprocess.PIPE, text=True, env=environment)

    def _has_enough(self) -> bool:
        has_each_fault = all(self._trouble.seen[one] for one in self._trouble.faults)
        return has_each_fault and self._log.read_text().count(f'"{DONE}"') >= LEAST_DONE

    def end(self) -> Found:
        """Go on until enough has happened. Then compare the stocks with what the calls were told."""
        eventually(self._has_enough, 600)
        self._stop()
        self._proxies.close()  # with these connections, the calls end that are still on their way
        raw(self._node, "CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")

        calls = list(calls_in(self._log).values())
        with redis.Redis.from_url(self._node.url, decode_responses=True) as client:
            last_ms = _now_ms(client) + int(1000 * max(SHORT_TTLS))
            eventually(lambda: _now_ms(client) > last_ms, 60)
            changes = [_change_in(entry) for _, entry in client.xrange(LOGS[LOGGED])]

        logged, unlogged = (_Audit(self._node.url, prefix, calls) for prefix in (LOGGED, UNLOGGED))
        wrong = [
            *logged.against_log(Replay(changes, last_ms), last_ms),
            *missing_goods(unlogged.calls, unlogged.shelf(), unlogged.held_by("sold")),
            *logged.of_orders(),
            *unlogged.of_orders(),
        ]
        redbolt.close()
        return Found(self.title, wrong, _events(calls, changes) + self._trouble.seen, self.least)


class _BehindTwemproxy(_Books):
    title = "stock behind twemproxy"
    outages = _OutagesBehindTwemproxy

    def _start_upstream(self, stack: ExitStack) -> tuple[str, int]:
        return stack.enter_context(reordering_proxy(self._node))


class _DuringUpgrade(_Books):
    title = f"stock beside {OLD_RELEASE}"
    least = {event: count for event, count in LEAST.items() if event not in AFTER_AN_UPGRADE}  # noqa: RUF012
    old_places = (0, 1)
    left_out = AFTER_AN_UPGRADE
    ways = (Way("pure", 3, 0), Way("pure", 1, 3), Way("pure", 3, 0), Way("native", 1, 3))


class _BesideLastRelease(_DuringUpgrade):
    old_version = old_release.RELEASES[-1]
    title = f"stock beside {old_version}"
    least = LEAST
    left_out = ()
    old_lacks = ()


class _Audit:
    """One stock, once all calls and short reservations have ended."""

    def __init__(self, url: str, prefix: str, calls: list[Call]) -> None:
        self.calls = [call for call in calls if call.prefix == prefix]
        self._stock = redbolt.Stock(url, prefix, log=LOGS[prefix], node_timeout=30)
        ids = {call.id for call in self.calls if call.id and call.event in ("take", "reserve")}
        self._orders = {id: self._stock.order(id) for id in ids}
        self._counts = self._stock.counts([*ARTICLES, *set(filter(None, map(ticket_of, self.calls)))])

    def shelf(self) -> dict[str, int]:
        return {article: sum(count) for article, count in self._counts.items()}

    def held_by(self, state: str) -> Counter[str]:
        goods = Counter[str]()
        for order in self._orders.values():
            if order and order.state == state:
                goods.update(order.cart)
        return goods

    def of_orders(self) -> Iterator[str]:
        """Where the orders differ from what the calls were told, or from the reservations of an article."""
        for call in self.calls:
            is_mismatch = call.outcome == "OrderMismatch" and call.event not in ("change", "refund")
            if is_mismatch or call.outcome not in (DONE, *OPEN, *REFUSED):
                yield f"{call} has an outcome that no fault explains"

        end = 1 + max(max(call.begun, call.ended) for call in self.calls)
        last_reads = [
            Call("order", id, outcome=DONE, answer=order and list(order[:3]), begun=end, ended=end)
            for id, order in self._orders.items()
        ]
        yield from impossible_orders([*self.calls, *last_reads])

        reserved = self.held_by("reserved")
        for article in ARTICLES:
            listed = sum(order.cart[article] for order in self._stock.reservations(article))
            counted = self._counts[article].reserved
            if not reserved[article] == listed == counted:
                yield f"orders hold {reserved[article]} of {article}; {listed} are listed, {counted} counted"

    def against_log(self, replay: Replay, last_ms: int) -> Iterator[str]:
        """Where the log differs from the calls, the counts, or what is left of each customer's limit."""
        yield from replay.wrong
        yield from disagreements(self.calls, replay)
        yield from misreadings(self.calls, replay)

        for article, count in self._counts.items():
            shelf = replay.available[article] + replay.reserved(article)
            reserved = replay.reserved(article, last_ms)
            available = shelf - reserved if shelf < 0 else max(0, shelf - reserved)
            if count != (available, reserved):
                yield f"{article} has {count}, and by the log {available} available and {reserved} reserved"

        for customer in {call.customer for call in self.calls if call.customer.startswith(LIMITED)}:
            shares = {article: replay.share(customer, article, last_ms) for article in HOT}
            if (counted := self._shares(customer)) != shares:
                yield f"{counted} count towards the limits of {customer}, and by the log {shares}"

    def _shares(self, customer: str) -> dict[str, int] | None:
        """What counts towards the limits of a customer, as a refusal tells it."""
        try:
            self._stock.take(dict.fromkeys(HOT, LIMIT + 1), customer=customer, limit=LIMIT)
        except redbolt.OverLimit as error:
            return {article: excess - 1 for article, excess in error.short.items()}
        return None


def _now_ms(client: redis.Redis) -> int:
    seconds, microseconds = client.time()
    return seconds * 1000 + microseconds // 1000


def _change_in(entry: dict[str, str]) -> Change:
    return Change(
        entry.get("call", entry["event"]),
        entry["id"],
        json.loads(entry["change" if "call" in entry else "cart"]),
        entry["customer"],
        int(entry["until"] or 0),
        entry.get("refund", ""),
        json.loads(entry.get("change", "null")),
    )


def _events(calls: list[Call], changes: list[Change]) -> Counter[str]:
    """How often each thing has happened."""
    done = [call for call in calls if call.outcome == DONE]
    seen = Counter(change.event for change in changes) + Counter(call.outcome for call in calls)
    seen.update(call.event for call in done if call.event in READS)

    sales = [call for call in done if call.event in ("take", "reserve")]
    ids = [call.id for call in sales if call.id]
    seen["without an id"] = len(sales) - len(ids)
    seen["repeated"] = len(ids) - len(set(ids))
    seen[USUAL] = sum(one.prefix == UNLOGGED and not one.customer and len(one.cart) <= 10 for one in sales)
    return seen


STOCKS = {
    "stock": _Books,
    "stock-twemproxy": _BehindTwemproxy,
    "stock-upgrade": _DuringUpgrade,
    "stock-last-release": _BesideLastRelease,
}
"""The settings, by their names on the command line."""


def play_stock(setting: str, seconds: float, mistake: str | None) -> Found:
    """Record and check one history. It lasts longer than ``seconds`` if too little has happened by then."""
    with STOCKS[setting](seconds, mistake) as books:
        return books.end()
