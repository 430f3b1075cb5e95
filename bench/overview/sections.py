"""Measures the sections of the overview."""

from __future__ import annotations

import time
from collections import Counter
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
from bench.harness.runner import Plan, Slice, figures, interleave, order
from bench.overview.screen import Row, Section
from bench.peers.in_process import RedlockPy
from bench.switch import busy, occasional
from bench.switch.requests import LEASE, WORK, Requests, installed
from bench.usage.sales import STOCK, audit
from bench.workers import pools, shop, tables
from redbolt.local import LocalNode

__all__ = ["Run"]

UNCONFIRMED = "confirm_release=False"
LOCKS = Plan(passes=6, seconds=0.07)
OCCASIONAL_PASSES = 5
BUSY_PASSES = 5
BUSY_SECONDS = 4.0  # of each row, in all passes together
SALES = Plan(passes=5, seconds=0.35)
NO_PEER = "it could not be installed"


@dataclass
class Run:
    """One run. Each key has ``prefix`` in its name, and ``packages`` has python-redis-lock, or is empty."""

    prefix: str
    packages: str
    scale: float
    step: Callable[[], None]

    @staticmethod
    def steps(servers: int) -> int:
        """About how often `step` is called, with so many servers of the user, or 0 for embedded ones."""
        timed_rows = {0: 17, 1: 5}.get(servers, 9)
        slices = 5 * (BUSY_PASSES + SALES.passes)
        return timed_rows * (LOCKS.passes + 1) + 30 * OCCASIONAL_PASSES + 8 * slices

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

    def occasional_lock(self, url: str, where: str) -> Section:
        """``scale`` changes the number of passes here, since the pause is what is measured."""
        passes = max(round(OCCASIONAL_PASSES * self.scale), 1)
        slices = occasional.measure(url, f"{self.prefix}occasional:", passes, partial(self._steps, 30))
        title = f"Workers that lock every {occasional.PAUSE} seconds, {where}: time for a `with`"
        return Section(title, _rows(slices))

    def distant_quorum(self, urls: Sequence[str], where: str) -> Section:
        with closing(RedlockPy(urls, f"{self.prefix}peer")) as peer:
            ours = Requests("RedLock", partial(redbolt.RedLock, urls), self.prefix, pause=WORK)
            slices = interleave([peer, ours], self._plan(LOCKS), self.step)
        return Section(f"A free RedLock on {len(urls)} servers, {where}", _rows(slices))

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
                Row("redlock-py, one server stopped", "peer", None, "it waits for that server"),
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
        seconds = BUSY_SECONDS * self.scale / BUSY_PASSES
        waits = busy.measure(
            url, f"{self.prefix}busy", measured, BUSY_PASSES, seconds, self.packages, partial(self._steps, 8)
        )

        section = Section(
            f"A busy lock, {where}, {busy.RATE} requests a second of 5 ms: the wait, median / 99th percentile"
        )
        kind: Any
        for name, kind in names.items():
            wait = waits.get(name)
            text = NO_PEER if wait is None else f"{wait.median:.1f} / {wait.p99:,.0f} ms"
            per_pass = wait.p99_per_pass if wait else []
            section.rows.append(Row(name.removeprefix("redbolt."), kind, wait and wait.p99, text, per_pass))
        return section

    def sales(self, url: str, where: str) -> Section:
        names = {
            shop.REDIS_PY: "peer",
            shop.PEER: "peer",
            "Lock": "ours",
            "transaction": "ours",
            shop.TAKE: "ours",
        }
        passes: dict[str, list[Counter[int]]] = {
            name: [] for name in names if self.packages or name != shop.PEER
        }
        store = shop.Shop([url], f"{self.prefix}stock:chair", {}, self.packages)
        with ExitStack() as stack, redis.Redis.from_url(url) as client:
            sell = pools.processes(stack, store, tables.DISTANT)
            client.set(store.stock, STOCK, ex=3600)
            for name in passes:
                sell(name, 0)  # imports and connections
            for number in range(SALES.passes):
                for name in order(list(passes), number):
                    passes[name].append(self._sell(sell, name, store.stock, client))
                    self._steps(8)

        title = f"Sales a second of one article, {tables.DISTANT} processes, {where}"
        section = Section(title, more_is_better=True)
        kind: Any
        for name, kind in names.items():
            section.rows.append(self._sales_row(name.removesuffix(" lock"), kind, passes.get(name, [])))
        return section

    def _sales_row(self, name: str, kind: Any, passes: Sequence[Counter[int]]) -> Row:
        if not passes:
            return Row(name, kind, None, NO_PEER)
        rates = [sold.total() / (SALES.seconds * self.scale) for sold in passes]
        totals = sum(passes, Counter[int]()).values()
        share = min(totals) / max(totals) if len(totals) == tables.DISTANT else 0
        return Row(name, kind, median(rates), f"{median(rates):,.0f}; {share:.0%} fair", rates)

    def _sell(self, sell: pools.Sell, name: str, stock: str, client: Any) -> Counter[int]:
        """Run one slice, and count the sales of each worker."""
        client.set(stock, STOCK, ex=3600)
        begin = time.monotonic() + tables.WARM_UP
        end = begin + SALES.seconds * self.scale
        sales = sell(name, end)
        audit([sale.left for sale in sales], int(client.get(stock)))
        return Counter(worker for worker, _, at in sales if begin <= at < end)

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
            per_pass = [median(done.took_ns or [0]) / 1e3 for done in each]
            rows.append(Row(name, kind, took, f"{took:,.0f} us", per_pass))
        else:
            rows.append(Row(name, kind, None, each[0].cause))
    return rows
