"""One contender alone, for ``python -m bench stock``: what a transaction costs.

It is measured beside an acquire and release, which is the least that a lock costs, and beside a
``with lock:`` block that reads and writes the stock by redis-py. The three take turns in short slices.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import replace
from time import perf_counter_ns
from typing import Any

import redis

import redbolt
from bench.harness.runner import LEASE, Plan, Slice, complete, figures, interleave, ratios, summary

__all__ = ["ENGINES", "LEGEND", "TITLE", "measure"]

ENGINES = ("native", "pure")
PLAN = Plan(passes=6, seconds=0.05)
"""For each pass of the contended rows."""
TITLE = "one contender alone, 1 node"
LEGEND = """\
Medians. The ratio is taken within a pass: median over the passes (middle half)."""

Row = dict[str, Any]


class Timed:
    """Repeats one call, and measures each."""

    def __init__(self, name: str, call: Callable[[], object]) -> None:
        self.name = name
        self._call = call

    def run(self, seconds: float, limit: int) -> Slice:
        """Repeat it for ``seconds``, at most ``limit`` times."""
        call, clock, took_ns = self._call, perf_counter_ns, array("q")
        begin = now = clock()
        end = begin + int(seconds * 1e9)
        while now < end and len(took_ns) < limit:
            start = clock()
            call()
            now = clock()
            took_ns.append(now - start)
        return Slice(took_ns, len(took_ns) / max(now - begin, 1) * 1e9)

    def close(self) -> None:
        """Nothing to close: the connections belong to the caller."""


def calls(lock: Any, client: redis.Redis, stock: str) -> list[Timed]:
    """Return an acquire and release, a transaction, and a block with redis-py calls."""

    def cycle() -> None:
        lock.acquire()
        lock.release()

    def transaction() -> None:
        with lock.transaction(stock) as tx:
            tx[stock] = int(tx[stock]) - 1

    def section() -> None:
        with lock:
            client.set(stock, int(client.get(stock)) - 1)  # type: ignore[arg-type]

    return [Timed("cycle", cycle), Timed("transaction", transaction), Timed("section", section)]


def measure(
    url: str, engines: Sequence[str], passes: int, begin: Callable[[str], None], step: Callable[[], None]
) -> list[Row]:
    """Return a row for each engine. Calls ``begin`` before it and ``step`` after it."""
    plan = replace(PLAN, passes=PLAN.passes * passes)
    rows = []
    for engine in engines:
        title = f"redbolt Lock, {engine}"
        begin(f"{title}, one contender alone")
        rows.append({"row": title, "notes": [], "failed": False, **_measure(url, engine, plan)})
        step()
    return rows


def _measure(url: str, engine: str, plan: Plan) -> Row:
    key = f"bench:alone:{engine}"
    stock = f"{key}:stock"
    with closing(redis.Redis.from_url(url)) as client:
        client.set(stock, 0)
        try:
            lock = redbolt.Lock(url, key, timeout=LEASE, engine=engine)
        except ImportError as error:
            return {"notes": [f"not run: {error}"]}
        slices = interleave(calls(lock, client, stock), plan, lambda: None)
    cause = next((done.cause for each in slices.values() for done in each if done.cause), "")
    slices = complete(slices)
    if cause or len(slices) < 3:
        return {"notes": [f"**broke: {cause}**"], "failed": True}
    times = summary(ratios(slices["transaction"], slices["cycle"]))
    row: Row = {f"{name}_us": figures(each)["p50_us"] for name, each in slices.items()}
    return row | {"times_cycle": times}
