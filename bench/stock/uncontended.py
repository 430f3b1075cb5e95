"""Measures the cost of an uncontended transaction, for ``python -m bench stock``.

The transaction is compared with a bare acquire and release, which is the minimum cost of a lock, and with a
``with lock:`` block that reads and writes the stock through redis-py. The three alternate in short slices.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import redis

import redbolt
from bench.cycles.scenarios import Result
from bench.harness.runner import LEASE, Plan, interleave, latency_percentiles, ratios, summary, usable_slices
from bench.usage.callers import Caller
from bench.usage.sales import INITIAL_STOCK, deduct

__all__ = ["ENGINES", "LEGEND", "TITLE", "measure"]

ENGINES = ("native", "pure")
PLAN = Plan(passes=6, seconds=0.05)
"""The measurement plan. Its pass count is multiplied by the value of ``--passes``."""
TITLE = "one contender alone, 1 node"
LEGEND = """\
Medians. The ratio is taken within a pass: median over the passes (middle half)."""


def measure(url: str, engine: str, passes: int) -> Result:
    """Measure an uncontended transaction and its two alternatives on one engine, and return the result."""
    row: Result = {"row": f"redbolt Lock, {engine}", "targets": [], "wrong": False}
    key = f"bench:alone:{engine}"
    stock = f"{key}:stock"
    try:
        lock = redbolt.Lock(url, key, timeout=LEASE, engine=engine)
    except ImportError as error:
        return row | {"notes": [f"not run: {error}"]}

    def cycle(number: int) -> None:
        lock.acquire()
        lock.release()

    def transaction(number: int) -> None:
        with lock.transaction(stock) as tx:
            deduct(stock, tx)

    def section(number: int) -> None:
        with lock:
            deduct(stock, client)

    with closing(redis.Redis.from_url(url)) as client:
        client.set(stock, INITIAL_STOCK)
        callers = [Caller(call.__name__, call) for call in (cycle, transaction, section)]
        slices = interleave(callers, replace(PLAN, passes=PLAN.passes * passes), lambda: None)
    cause = next((done.cause for each in slices.values() for done in each if done.cause), "")
    slices = usable_slices(slices)
    if cause or len(slices) < len(callers):
        return row | {"notes": [f"**broke: {cause}**"], "wrong": True}
    row |= {f"{name}_us": latency_percentiles(each)["p50_us"] for name, each in slices.items()}
    return row | {"times_cycle": summary(ratios(slices["transaction"], slices["cycle"]))}
