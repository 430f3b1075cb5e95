"""Processes that share a `Stock` while they, the server and the network fail, and the check of its log.

The server keeps its data. Some orders belong to one caller. Others are named after the time, so that several
processes repeat, confirm and cancel them at once. `tests.history.stock_log` has the rules.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import redis

import redbolt
import redbolt.asyncio
from redbolt._lock import script_base
from redbolt.local import LocalNode
from tests.history.books import ENGINES, Books, Way
from tests.history.clerk import Clerk, main
from tests.history.found import Found
from tests.history.outages import Outages, slowly_loading_node
from tests.history.stock_log import DONE, LIMIT, LIMITED, Call, Change, Replay, disagreements
from tests.history.trouble import Trouble
from tests.support.clients import eventually, raw
from tests.support.proxy import FaultProxy

__all__ = ["play_stock"]

PREFIX, LOG = "stock:", "changes"
ARTICLES = [f"article {number}" for number in range(12)]  # a cart of all has too long an answer for a vote
HOT = ARTICLES[:3]
SHORT_TTLS, LONG_TTL = (0.002, 0.02, 0.2), 3600  # seconds
PAUSE = 0.004  # seconds between the calls of a caller, on average
IMPATIENT = 0.1  # seconds for which some processes ask for an outcome, so that short faults leave it unknown
LONG_FAULT = 0.6  # seconds
LEAST = {
    **dict.fromkeys(("add", "take", "reserve", "confirm", "extend", "cancel", "expire"), 10),
    **dict.fromkeys(("OutOfStock", "OverLimit", "OrderEnded", "cancelled", "without an id", "repeated"), 5),
    **dict.fromkeys(("OutcomeUnknown", "NodesUnavailable", "changes answered by the proxy"), 1),
}


class _Outages(Outages):
    """The faults of `Trouble`, and those of `Outages` that need no lock."""

    def _faults(self) -> dict[str, Callable[[int, float], object]]:
        return Trouble._faults(self) | {
            "cut for long": lambda at, _: self._cut(at, LONG_FAULT),
            "silent for long": lambda at, _: self._through(at, LONG_FAULT, lambda one: one.swallow("down")),
            "errors for changes": partial(self._answer_with_errors, "changes", b"DONE"),
            "errors for any command": partial(self._answer_with_errors, "other commands", b""),
        }

    def _restart(self, at: int, seconds: float) -> None:
        self._nodes[at].kill()
        self._start_slowly(at, seconds, "LOADING after a call")


class _Books(Books):
    title, module = "stock", "stock"
    ways = tuple(Way(kind, *callers) for kind in ENGINES for callers in ((3, 0), (1, 3)))
    least = LEAST

    def _start_node(self, stack: ExitStack) -> LocalNode:
        return slowly_loading_node(stack, "--appendfsync", "always")

    def _start_trouble(self, near: FaultProxy, far: FaultProxy) -> Trouble:
        self._proxy = near
        return _Outages(self._folder, [self._node], [(near, far)], self._clerks, self._start)

    def _have_begun(self) -> bool:
        return len({name.partition(".")[0] for name in _calls_in(self._log)}) == len(self.ways)

    def end(self) -> Found:
        """Go on until each fault has occurred. Then compare the log with the counts and with the calls."""
        trouble = self._trouble
        eventually(lambda: all(trouble.seen[one] for one in trouble.faults), 600)
        self._stop()
        self._proxy.close()  # with these connections, the calls end that are still on their way
        raw(self._node, "CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        calls = list(_calls_in(self._log).values())
        with redis.Redis.from_url(self._node.url, decode_responses=True) as client:
            changes = [
                Change(
                    one["event"], one["id"], json.loads(one["cart"]), one["customer"], int(one["until"] or 0)
                )
                for _, one in client.xrange(LOG)
            ]
            replay = Replay(changes)
            wrong = [*replay.wrong, *disagreements(calls, replay), *self._miscounts(client, replay)]
        seen = Counter(change.event for change in changes) + Counter(call.outcome for call in calls)
        done = [call for call in calls if call.outcome == DONE and call.cart]
        ids = [call.id for call in done if call.id]
        seen["without an id"], seen["repeated"] = len(done) - len(ids), len(ids) - len(set(ids))
        return Found(self.title, wrong, seen + trouble.seen, self.least)

    def _miscounts(self, client: redis.Redis, replay: Replay) -> Iterator[str]:
        """The articles whose goods do not add up: by their keys, and after the short reservations end."""
        stock = redbolt.Stock(self._node.url, PREFIX, log=LOG, node_timeout=30)
        ended_ms = _now_ms(client) + int(1000 * max(SHORT_TTLS))
        eventually(lambda: _now_ms(client) > ended_ms, 60)
        for article, added in replay.added.items():
            counts = [(int(client.get(PREFIX + article) or 0), replay.reserved(article))]
            if article in ARTICLES:
                counts.append((stock.available(article), replay.reserved(article, ended_ms)))
            sold = replay.sold[article]
            for available, reserved in counts:
                if available < 0 or available + reserved + sold != added:
                    yield f"{article}: {added} added, {available} available, {reserved} reserved, {sold} sold"
        redbolt.close()


def _now_ms(client: redis.Redis) -> int:
    seconds, microseconds = client.time()
    return seconds * 1000 + microseconds // 1000


def _calls_in(file: Path) -> dict[str, Call]:
    """The calls that `_Clerk.calling` has written, by name."""
    calls: dict[str, Call] = {}
    for place, line in enumerate(file.read_text().splitlines()):
        with suppress(json.JSONDecodeError):  # a process was killed while it wrote
            name, *told = json.loads(line)
            if name in calls:
                calls[name].outcome, calls[name].answer, calls[name].ended = *told, place
            else:
                calls[name] = Call(*told, begun=place)
    return calls


def _order(rng: random.Random, name: str, may_lack_id: bool) -> Call:
    """The first call of an order. Without an id, most differ in their cart or customer."""
    (event,) = rng.choices(("add", "take", "reserve"), (1, 3, 4))
    articles = ARTICLES if rng.random() < 0.1 else rng.sample(HOT, rng.randint(1, 2))
    cart = {article: rng.randint(1, 7 if event == "add" else 3) for article in articles}
    id = "" if may_lack_id and event != "reserve" and rng.random() < 0.5 else name
    if event == "add":
        return Call(event, id, cart if id else {**cart, name: 1})
    limited = f"{LIMITED} {time.monotonic() // 1 if may_lack_id else rng.randrange(20):.0f}"
    return Call(event, id, cart, rng.choice((name, name, limited, limited, "")))


class _Clerk(Clerk):
    @property
    def is_impatient(self) -> bool:
        """True for one process of each engine; one of the two has tasks."""
        return self.name.startswith(("1.", "2."))

    def stock(self, kind: Callable[..., Any]) -> Any:
        url, engine_kind = self.settings["url"], self.settings["engine_kind"]
        timeout = IMPATIENT if self.is_impatient else None
        return kind(url, PREFIX, log=LOG, engine=engine_kind, node_timeout=timeout)

    def calls(self, caller: str) -> Iterator[tuple[str, Call]]:
        """The calls of a caller, each with a name."""
        rng = random.Random(f"{self.name} {caller}")
        names = (f"{self.name}.{caller}.{turn}" for turn in itertools.count())
        while self.goes_on():
            if rng.random() < 0.3:
                shared = f"shared {time.monotonic() // 0.05:.0f}"
                first = _order(random.Random(shared), shared, may_lack_id=False)
            else:
                first = _order(rng, next(names), may_lack_id=True)
            yield next(names), first
            others = {"add": (), "take": ("cancel",), "reserve": ("confirm", "confirm", "extend", "cancel")}
            for _ in range(rng.randrange(4) if first.id else 0):
                event = rng.choice((first.event, *others[first.event]))
                yield next(names), first if event == first.event else Call(event, first.id)

    def make(self, stock: Any, call: Call) -> Any:
        """Call the method. For tasks, the result has to be awaited."""
        ttl = LONG_TTL if random.random() < 0.1 else random.choice(SHORT_TTLS)
        options: dict[str, Any] = {"ttl": ttl} if call.event in ("reserve", "extend") else {}
        if call.customer:
            options |= {
                "customer": call.customer,
                "limit": LIMIT if call.customer.startswith(LIMITED) else None,
            }
        return getattr(stock, call.event)(*[call.cart] * bool(call.cart), id=call.id or None, **options)

    @contextmanager
    def calling(self, name: str, call: Call) -> Iterator[list[object]]:
        """Write down the call in this block before it is made, and then its outcome."""

        def write(*told: object) -> None:
            os.write(self.log, f"\n{json.dumps([name, *told])}".encode())

        answers: list[object] = []
        write(call.event, call.id, call.cart, call.customer)
        try:
            yield answers
        except asyncio.CancelledError:
            write("cancelled", None)
        except redbolt.LockError as error:
            write(type(error).__name__, getattr(error, "state", None))
        else:
            write(DONE, *answers)

    def work(self, caller: str) -> None:
        stock = self.stock(redbolt.Stock)
        for name, call in self.calls(caller):
            with self.calling(name, call) as answers:
                answers.append(self.make(stock, call))
            time.sleep(random.uniform(0, 2 * PAUSE))

    async def work_in_task(self, caller: str) -> None:
        stock, loop = self.stock(redbolt.asyncio.Stock), asyncio.get_running_loop()
        for name, call in self.calls(caller):
            with self.calling(name, call) as answers:
                making = asyncio.create_task(self.make(stock, call))
                if random.random() < 0.2:
                    loop.call_later(random.choice((0, 0.001, 0.01, 0.1)) * random.random(), making.cancel)
                answers.append(await making)
            await asyncio.sleep(random.uniform(0, 2 * PAUSE))

    def jobs(self) -> list[Callable[[], object]]:
        return [partial(self.work, f"thread.{at}") for at in range(self.settings["threads"])]

    def run(self) -> None:
        resolve_ns = int(IMPATIENT * 1e9) if self.is_impatient else script_base._RESOLVE_NS
        with mock.patch.object(script_base, "_RESOLVE_NS", resolve_ns):
            super().run()


def play_stock(seconds: float, mistake: str | None) -> Found:
    """Record and check one history. It lasts longer than ``seconds`` if some fault has not occurred yet."""
    with _Books(seconds, mistake) as books:
        return books.end()


if __name__ == "__main__":
    main(_Clerk)
