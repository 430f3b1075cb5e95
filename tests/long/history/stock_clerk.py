"""One process that calls two stocks, from threads and tasks, and writes down what it is told.

Some orders belong to one caller. Others are named after the time, so that several processes repeat, change,
confirm and cancel them at once. This also runs on an earlier release, so it imports little.
"""

from __future__ import annotations

import asyncio
import importlib
import itertools
import json
import logging
import os
import random
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest import mock

import redbolt
import redbolt.asyncio
from tests.long.history.stock_calls import (
    ARTICLES,
    DONE,
    HOT,
    LIMIT,
    LIMITED,
    LOGGED,
    LOGS,
    LONG_TTL,
    SHORT_TTLS,
    TICKET,
    TICKETS,
    Call,
)

PAUSE = 0.004  # seconds between the calls of a caller, on average
IMPATIENT = 0.1  # seconds for which some processes ask for an outcome, so that short faults leave it unknown
FIRST = {"add": 16, "set": 3, "adjust": 4, "take": 24, "reserve": 40, "reset_limits": 1.5}
FIRST_READS = {"available": 3, "counts": 6, "reservations": 2}
"""With which call a caller begins something new, and how often."""
LATER = {
    "take": ("take", "cancel", "release", "refund", "refund", "order"),
    "reserve": (
        *("reserve", "confirm", "confirm", "confirm", "extend", "change", "change"),
        *("cancel", "release", "refund", "order"),
    ),
}
"""The calls that may follow the first one of an order."""


def _cart(rng: random.Random, least: int = 1, most: int = 3) -> dict[str, int]:
    articles = ARTICLES if rng.random() < 0.1 else rng.sample(HOT, rng.randint(1, 2))
    return {article: rng.randint(least, most) for article in articles}


def _ttl(rng: random.Random) -> float:
    return LONG_TTL if rng.random() < 0.35 else rng.choice(SHORT_TTLS)


def _first_call(rng: random.Random, name: str, is_shared: bool) -> Call:
    """The first call of an order, a delivery or a recount; or a call that stands alone."""
    weights = FIRST if is_shared else FIRST | FIRST_READS
    (event,) = rng.choices(list(weights), list(weights.values()))
    prefix = rng.choice(list(LOGS))
    id = "" if not is_shared and event != "reserve" and rng.random() < 0.4 else name

    if event in FIRST_READS:
        articles = HOT if event == "counts" else [rng.choice(HOT)]
        return Call(event, cart=dict.fromkeys(articles, 0), prefix=prefix)
    if event == "reset_limits":
        return Call(event)
    if event == "set":  # only a log tells what a recount of these articles has replaced
        return Call(event, id, _cart(rng, 0, 40), prefix=LOGGED)
    if event == "adjust":
        return Call(event, id, _cart(rng, -12, 9), prefix=LOGGED)
    if event == "add":
        return Call(event, id, {**_cart(rng, most=9), f"{TICKET} {name}": TICKETS}, prefix=prefix)

    limited = f"{LIMITED} {rng.randrange(20) if is_shared else time.monotonic() // 1:.0f}"
    customer = rng.choice((name, limited, limited) if prefix == LOGGED else (limited, "", "", ""))
    if rng.random() < 0.2:
        customer = ""
    return Call(event, id, _cart(rng), customer, ttl=_ttl(rng) if event == "reserve" else 0, prefix=prefix)


def _later_call(rng: random.Random, first: Call) -> Call:
    event = rng.choice(LATER.get(first.event, (first.event,)))
    if event == first.event:
        return first

    call = Call(event, first.id, prefix=first.prefix)
    if event == "extend":
        call.ttl = _ttl(rng)
    elif event == "change":
        call.cart = _cart(rng, most=LIMIT + 1)
    elif event == "refund":
        article = rng.choice(list(first.cart))
        quantity = rng.choice((1, 1, 2))
        call.cart = {article: quantity}
        call.refund = rng.choice(("", f"refund of {quantity} {article} of {first.id}"))
    return call


def _sale_without_id(rng: random.Random, sale: Call, name: str) -> Iterator[Call]:
    """Deliver a ticket, and sell it with the cart. A repeat of the delivery must not hide that sale."""
    ticket = f"{TICKET} {name}"
    delivery = Call(rng.choice(("add", "set")), name, {ticket: TICKETS}, prefix=sale.prefix)
    yield delivery
    yield replace(sale, cart={**sale.cart, ticket: 1})
    if rng.random() < 0.3:
        yield delivery


def _make(stock: Any, call: Call) -> Any:
    """Call the method. For tasks, the result has to be awaited."""
    method = getattr(stock, call.event)
    options: dict[str, Any] = {"ttl": call.ttl} if call.ttl else {}
    if call.customer:
        options["customer"] = call.customer
        options["limit"] = LIMIT if call.customer.startswith(LIMITED) else None

    match call.event:
        case "add" | "set" | "adjust" | "take" | "reserve":
            return method(call.cart, id=call.id or None, **options)
        case "change":
            return method(call.id, call.cart)
        case "refund":
            return method(call.id, call.cart, id=call.refund or None)
        case "counts":
            return method(list(call.cart))
        case "available" | "reservations":
            return method(*call.cart)
        case "reset_limits":
            return method()
    return method(call.id, **options)


def _as_told(call: Call, answer: Any, began: datetime) -> Any:
    """An answer, with each order as its id, state and cart. The server has the same clock."""

    def told(order: Any) -> list[object]:
        is_overdue = order.state == "reserved" and order.until < began
        return [order.id, "reserved after its end" if is_overdue else order.state, order.cart]

    if call.event == "reservations":
        return [told(order) for order in answer]
    return told(answer) if call.event == "order" and answer else answer


class _Clerk:
    """One process; ``settings`` come from `tests.long.history.stock`."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self.settings = settings
        self.name: str = settings["name"]
        self.is_impatient = self.name.startswith(("1.", "2."))  # one of each engine; one of the two has tasks
        self.told = os.open(settings["told"], os.O_WRONLY | os.O_APPEND)

    def stocks(self, kind: Callable[..., Any]) -> dict[str, Any]:
        options = {
            "engine": self.settings["engine_kind"],
            "node_timeout": IMPATIENT if self.is_impatient else None,
        }
        return {
            prefix: kind(self.settings["url"], prefix, log=log, **options) for prefix, log in LOGS.items()
        }

    def planned_calls(self, caller: str) -> Iterator[Call]:
        rng = random.Random(f"{self.name} {caller}")
        for turn in itertools.count():
            if Path(self.settings["end"]).exists():
                return

            is_shared = rng.random() < 0.3
            name = f"shared {time.monotonic() // 0.05:.0f}" if is_shared else f"{self.name}.{caller}.{turn}"
            first = _first_call(random.Random(name), name, is_shared)
            if first.event == "take" and not first.id:
                yield from _sale_without_id(rng, first, name)
                continue

            yield first
            for _ in range(rng.randrange(5) if first.id else 0):
                later = _later_call(rng, first)
                yield from [later] * rng.choice((1, 1, 2))

    def calls(self, caller: str) -> Iterator[tuple[str, Call]]:
        """The calls of a caller, each with a name."""
        for turn, call in enumerate(self.planned_calls(caller)):
            if call.event not in self.settings["left_out"]:
                yield f"{self.name}.{caller}.{turn}", call

    @contextmanager
    def calling(self, name: str, call: Call) -> Iterator[list[object]]:
        """Write down the call in this block before it is made, and then its outcome."""

        def write(*told: object) -> None:
            os.write(self.told, f"\n{json.dumps([name, *told])}".encode())

        answers: list[object] = []
        began = datetime.now(UTC)
        write(call.event, call.id, call.cart, call.customer, call.refund, call.ttl, call.prefix)
        try:
            yield answers
        except asyncio.CancelledError:
            write("cancelled", None)
        except redbolt.LockError as error:
            write(type(error).__name__, getattr(error, "state", None))
        else:
            write(DONE, _as_told(call, answers[0], began))

    def work(self, caller: str) -> None:
        stocks = self.stocks(redbolt.Stock)
        for name, call in self.calls(caller):
            with self.calling(name, call) as answers:
                answers.append(_make(stocks[call.prefix], call))
            time.sleep(random.uniform(0, 2 * PAUSE))

    async def work_in_task(self, caller: str) -> None:
        stocks = self.stocks(redbolt.asyncio.Stock)
        loop = asyncio.get_running_loop()
        for name, call in self.calls(caller):
            with self.calling(name, call) as answers:
                making = asyncio.create_task(_make(stocks[call.prefix], call))
                if random.random() < 0.2:
                    loop.call_later(random.choice((0, 0.001, 0.01, 0.1)) * random.random(), making.cancel)
                answers.append(await making)
            await asyncio.sleep(random.uniform(0, 2 * PAUSE))

    async def run_tasks(self) -> None:
        await asyncio.gather(*[self.work_in_task(f"task.{at}") for at in range(self.settings["tasks"])])
        await redbolt.asyncio.close()

    def run(self) -> None:
        callers = [f"thread.{at}" for at in range(self.settings["threads"])]
        threads = [threading.Thread(target=self.work, args=(caller,)) for caller in callers]
        for thread in threads:
            thread.start()
        asyncio.run(self.run_tasks())
        for thread in threads:
            thread.join()
        redbolt.close()


def main() -> None:
    logging.getLogger("redbolt").setLevel(logging.ERROR)  # an unreachable server is expected
    settings = json.loads(sys.argv[1])
    is_old = "/build/releases/" in redbolt.__file__
    assert is_old == settings["is_old"], f"the wrong release: {redbolt.__file__}"
    clerk = _Clerk(settings)

    with ExitStack() as stack:
        if clerk.is_impatient:
            module = "script_calls" if hasattr(redbolt.Stock, "refund") else "script_base"
            stack.enter_context(mock.patch(f"redbolt._lock.{module}._RESOLVE_NS", int(IMPATIENT * 1e9)))
        if settings["mistake"]:
            mistakes = importlib.import_module("tests.long.history.mistakes")  # an earlier release cannot
            for patch in mistakes.STOCK_MISTAKES[settings["mistake"]]():
                stack.enter_context(patch)
        clerk.run()


if __name__ == "__main__":
    main()
