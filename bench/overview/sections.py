"""Measures the sections of the overview."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from statistics import median
from typing import Any

import redis

import redbolt
from bench.baselines.baseline import Baseline
from bench.harness import runner
from bench.harness.runner import Plan, Slice, figures, interleave
from bench.overview.screen import Row, Section
from bench.peers.in_process import RedlockPy
from bench.switch import busy
from bench.switch.requests import LEASE, Requests, installed
from bench.usage.sales import STOCK, audit
from bench.workers import pools, shop, tables
from redbolt.local import LocalNode

__all__ = ["Run"]

UNCONFIRMED = "confirm_release=False"
LOCKS = Plan(passes=6, seconds=0.07)
BUSY_SECONDS = 4.0
SALES = Plan(passes=2, seconds=0.8)
NO_PEER = "it could not be installed"


@dataclass
class Run:
    """One run. Each key has ``prefix`` in its name, and ``packages`` has python-redis-lock, or is empty."""

    prefix: str
    packages: str
    scale: float
    step: Callable[[], None]

    @staticmethod
    def steps(free: int, has_quorum: bool) -> int:
        """About how often `step` is called, with so many sections of a free lock."""
        return (5 * free + 5 * has_quorum) * (LOCKS.passes + 1) + 5 * 8 + 5 * SALES.passes * 2

    def free_lock(self, url: str, where: str, pause: float) -> Section:
        with redis.Redis.from_url(url) as client:
            requests = partial(Requests, prefix=self.prefix, pause=pause)
            theirs = partial(client.lock, timeout=LEASE)
            rows = [
                requests("redis-py", theirs),
                requests("after install()", theirs, setting=installed),
                requests("Lock", partial(redbolt.Lock, client)),
                requests(f"Lock, {UNCONFIRMED}", partial(redbolt.Lock, client, confirm_release=False)),
            ]
            return Section(f"A free lock, {where}: time for a `with`", self._timed(rows, [url]))

    def quorum(self, urls: Sequence[str], spare: LocalNode | None) -> Section:
        """``spare`` is a server that may be stopped."""
        with closing(RedlockPy(urls, f"{self.prefix}peer")) as peer:
            ours = partial(redbolt.RedLock, urls)
            rows = [
                peer,
                Requests("RedLock", ours, self.prefix),
                Requests(f"RedLock, {UNCONFIRMED}", partial(ours, confirm_release=False), self.prefix),
            ]
            section = Section(f"A free RedLock on {len(urls)} servers", self._timed(rows, urls))

        if spare is not None:
            spare.pause()
            try:
                [stopped] = _rows(
                    interleave(
                        [Requests("RedLock, one server stopped", ours, self.prefix)],
                        self._plan(LOCKS),
                        self.step,
                    )
                )
            finally:
                spare.resume()
            section.rows += [
                Row("redlock-py, one server stopped", "peer", None, "it hangs for over 8 s"),
                stopped,
            ]
        return section

    def busy_lock(self, url: str, where: str) -> Section:
        names = {
            busy.REDIS_PY: "peer",
            busy.TUNED: "peer",
            busy.PEER: "peer",
            busy.INSTALLED: "ours",
            busy.LOCK: "ours",
        }
        measured = [name for name in names if self.packages or name != busy.PEER]
        seconds = BUSY_SECONDS * self.scale
        waits = busy.measure(
            url, f"{self.prefix}busy", measured, 1, seconds, self.packages, partial(self._steps, 8)
        )

        section = Section(
            f"A busy lock, {where}, {busy.RATE} requests a second of 5 ms: the wait, median / 99th percentile"
        )
        kind: Any
        for name, kind in names.items():
            wait = waits.get(name)
            text = NO_PEER if wait is None else f"{wait.median:.1f} / {wait.p99:,.0f} ms"
            section.rows.append(Row(name.removeprefix("redbolt."), kind, wait and wait.p99, text))
        return section

    def sales(self, url: str, where: str) -> Section:
        names = {
            shop.REDIS_PY: "peer",
            shop.PEER: "peer",
            "Lock": "ours",
            "transaction": "ours",
            shop.TAKE: "ours",
        }
        passes: dict[str, list[tables.Measured]] = {
            name: [] for name in names if self.packages or name != shop.PEER
        }
        store = shop.Shop([url], f"{self.prefix}stock:chair", {}, self.packages)
        with ExitStack() as stack, redis.Redis.from_url(url) as client:
            sell = pools.processes(stack, store, tables.DISTANT)
            for _ in range(SALES.passes):
                for name, each in passes.items():
                    each.append(self._sell(sell, name, store.stock, client))
                    self._steps(2)

        title = f"Sales a second of one article, {tables.DISTANT} processes, {where}; least / most of one"
        section = Section(title, more_is_better=True)
        kind: Any
        for name, kind in names.items():
            each = passes.get(name, [])
            rate = median(one.sales for one in each) if each else None
            text = f"{rate:,.0f}; {median(one.share for one in each):.0%} fair" if each else NO_PEER
            section.rows.append(Row(name.removesuffix(" lock"), kind, rate, text))
        return section

    def _sell(self, sell: pools.Sell, name: str, stock: str, client: Any) -> tables.Measured:
        client.set(stock, STOCK, ex=3600)
        sales = sell(name, 0)  # imports and connections
        begin = time.monotonic() + tables.WARM_UP
        end = begin + SALES.seconds * self.scale
        sales += sell(name, end)
        audit([sale.left for sale in sales], int(client.get(stock)))
        return tables.measured(sales, tables.DISTANT, begin, end, 0)

    def _timed(self, rows: Sequence[runner.Row], urls: Sequence[str]) -> list[Row]:
        """Measure rows beside the C baseline."""
        try:
            baseline = Baseline(urls, f"{self.prefix}baseline")
        except (OSError, ValueError):
            missing = Row(Baseline.name, "limit", None, "it needs cc, and has no TLS")
            return [*_rows(interleave(rows, self._plan(LOCKS), self.step)), missing]
        with closing(baseline):
            return _rows(interleave([*rows, baseline], self._plan(LOCKS), self.step))

    def _plan(self, plan: Plan) -> Plan:
        return Plan(plan.passes, plan.seconds * self.scale)

    def _steps(self, count: int) -> None:
        for _ in range(count):
            self.step()


def _rows(slices: Mapping[str, Sequence[Slice]]) -> list[Row]:
    rows = []
    for name, each in slices.items():
        kind: Any = {Baseline.name: "limit", "redis-py": "peer", RedlockPy.title: "peer"}.get(name, "ours")
        if any(done.took_ns for done in each):
            took = figures(each)["p50_us"]
            rows.append(Row(name, kind, took, f"{took:,.0f} us"))
        else:
            rows.append(Row(name, kind, None, each[0].cause))
    return rows
