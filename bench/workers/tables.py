"""``python -m bench workers``: single-threaded worker processes sell the same item."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from importlib.metadata import distributions
from importlib.util import find_spec
from statistics import median
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import redis

from bench.cycles.scenarios import Result, Scenario, Setup, at_least
from bench.harness import environments
from bench.harness.delay import start_delay_proxy
from bench.harness.names import is_selected
from bench.usage.sales import INITIAL_STOCK, verify_sales
from bench.workers.pools import Sell, gunicorn, processes
from bench.workers.results import failed_row, measured_row
from bench.workers.saturated import LOADS, SaturatedLock
from bench.workers.shop import LUA, LUA_WITH_ID, PEER, REDBOLT_ROWS, REDIS_PY, RESERVE, TAKE, Sale, Shop

__all__ = ["Workers", "curves", "tables"]

LOW_WORKER_COUNT, HIGH_WORKER_COUNT, REMOTE_WORKER_COUNT = 8, 32, 16
PLOTTED_WORKER_COUNTS = 1, 2, 4, LOW_WORKER_COUNT, 16, HIGH_WORKER_COUNT
PLOTTED_ROWS = "Lock", TAKE, REDIS_PY, PEER, LUA_WITH_ID
ADDED_RTT = 0.0005
WARM_UP = 0.15  # seconds of contention before each slice
MIN_SPEED_VS_PEER = {"transaction": 1.7, "update": 1.7, "Lock": 1.15}
MIN_REMOTE_SPEED_VS_PEER = {"transaction": 1.7}
MIN_SPEED_VS_SCRIPT, MIN_REMOTE_SPEED_VS_SCRIPT, MIN_SPEED_VS_TRANSACTION = 2.0, 1.3, 4.0
MAX_REQUESTS = {"transaction": 3, "Lock": 5}
MIN_SPEED_VS_LOW_COUNT, MIN_FAIRNESS = 0.8, 0.9
NOTE = """\
Workers make a new lock object for each sale; a plain lock surrounds a GET and a SET of redis-py. Requests are
the socket reads of all servers. Least/most compares the sales of the workers. A slice begins when all workers
are selling. Afterwards the stock must be exact, and no two sales may have seen the same remainder.
A worker keeps one Stock and gives each sale an id; the ids are deleted after each slice. The script with an
id is its fair peer: unlike the plain script, it deducts a repeated order once."""


class SliceFigures(NamedTuple):
    """One slice's sales per second, requests per sale, and ratio of slowest to fastest worker's sales."""

    sales: float
    requests: float
    share: float


def slice_figures(
    sales: Sequence[Sale], workers: int, begin: float, end: float, requests: int
) -> SliceFigures:
    """Return the figures of the sales from ``begin`` to ``end``."""
    shares = Counter(sale.pid for sale in sales if begin <= sale.at < end)
    share = min(shares.values()) / max(shares.values()) if len(shares) == workers else 0.0
    return SliceFigures(shares.total() / (end - begin), requests / max(1, shares.total()), share)


class Workers(Scenario):
    """The table for one worker count: on loopback, with ``delay`` seconds of added RTT, or behind HTTP."""

    note = NOTE
    best_cpu_pinning = "free"

    def __init__(
        self,
        setup: Setup,
        count: int,
        redbolt_rows: Sequence[str] = REDBOLT_ROWS,
        delay: float = 0.0,
        http: bool = False,
    ) -> None:
        kind = "gunicorn workers under HTTP load" if http else "workers" if count > 1 else "worker"
        super().__init__(setup, f"{count} {kind}" + (f", +{delay * 1000:g} ms RTT" if delay else ""))
        self.count, self.delay, self.http = count, delay, http
        self.low_count_table: Workers | None = None
        self.passes: dict[str, list[SliceFigures]] = {}
        self.names = [name for name in redbolt_rows if is_selected(setup.rows, self.title, name)]
        if RESERVE in self.names and "transaction" not in self.names:
            self.names.insert(0, "transaction")
        self.names += [REDIS_PY, LUA] if self.names else []
        if TAKE in self.names:
            self.names.append(LUA_WITH_ID)
        self._shop = Shop(
            setup.urls, setup.key(), {"engine": setup.engines[0]} if setup.is_engine_forced else {}
        )

    def add_peer(self, packages: str) -> None:
        """Add the row of python-redis-lock, which is installed in this folder."""
        self._shop.packages = packages
        self.names.insert(self.names.index(LUA), PEER)

    @property
    def steps(self) -> int:
        return len(self.names) * self.plan.passes

    @property
    def versions(self) -> list[str]:
        return [f"{PEER} {found.version}" for found in distributions(name=PEER, path=[self._shop.packages])]

    def run(self, step: Callable[[], None]) -> Result:
        failed: dict[str, Result] = {}
        with ExitStack() as stack:
            shop = self._shop
            servers = [stack.enter_context(redis.Redis.from_url(url)) for url in shop.urls]
            servers[0].set(shop.stock, INITIAL_STOCK)
            stack.callback(servers[0].delete, shop.stock)
            stack.callback(shop.delete_orders, servers[0])
            if self.delay:
                ports = [str(urlsplit(url).port) for url in shop.urls]
                shop = replace(shop, urls=start_delay_proxy(stack, self.delay, ports))
            sell = (gunicorn if self.http else processes)(stack, shop, self.count)
            for number in range(self.plan.passes):
                for name in self.names[:: -1 if number % 2 else 1]:
                    try:
                        if number == 0:
                            sell(name, 0)  # warm-up: import modules and open connections
                        if name not in failed:
                            self.passes.setdefault(name, []).append(self._measure_slice(sell, name, servers))
                    except RuntimeError as error:
                        failed[name] = failed_row(name, error)
                        self.passes.pop(name, None)
                    step()
        rows = [failed.get(name) or self.figures(name) for name in self.names]
        return {"title": self.title, "workers": self.count, "rows": rows + self.missing}

    def _measure_slice(self, sell: Sell, name: str, servers: Sequence[Any]) -> SliceFigures:
        used = servers if name == "RedLock" else servers[:1]

        def reads_at(when: float) -> int:
            time.sleep(max(0, when - time.monotonic()))
            return sum(server.info("stats").get("total_reads_processed", 0) for server in used)

        servers[0].set(self._shop.stock, INITIAL_STOCK)
        begin = time.monotonic() + WARM_UP
        end = begin + self.plan.seconds
        with ThreadPoolExecutor(1) as thread:
            reads = thread.map(reads_at, (begin, end))
            sales = sell(name, end)
            before, after = reads
        self._shop.delete_orders(servers[0])
        verify_sales([sale.left for sale in sales], int(servers[0].get(self._shop.stock)))
        return slice_figures(sales, self.count, begin, end, max(0, after - before - len(used)))

    def rate(self, name: str) -> float:
        """Return the sales per second of a row; 0 if it was not measured."""
        return median([one.sales for one in self.passes.get(name, ())] or [0.0])

    def figures(self, name: str) -> Result:
        """Return the result of one row, with its targets."""
        others = {"speed_peer": PEER, "speed_redis_py": REDIS_PY, "speed_script": LUA}
        if name == TAKE:
            others["speed_script_with_id"] = LUA_WITH_ID
        if name == RESERVE:
            others["speed_transaction"] = "transaction"
        row = measured_row(name, self.passes, others)
        if self.low_count_table and self.low_count_table.rate(name):
            row["of_few"] = row["sales"] / self.low_count_table.rate(name)
        has_targets = name in REDBOLT_ROWS and not self.http and "native" in self.setup.engines
        return row | {"targets": [*self._targets(name, row)] if has_targets else []}

    def _targets(self, name: str, row: Result) -> Iterator[Result]:
        if name == TAKE and "speed_script" in row and (self.delay or self.count == HIGH_WORKER_COUNT):
            minimum = MIN_REMOTE_SPEED_VS_SCRIPT if self.delay else MIN_SPEED_VS_SCRIPT
            yield at_least(minimum, "Lua script", row["speed_script"]["median"])
        if "speed_transaction" in row and not self.delay and self.count == HIGH_WORKER_COUNT:
            yield at_least(MIN_SPEED_VS_TRANSACTION, "transaction", row["speed_transaction"]["median"])
        if name in (TAKE, RESERVE) or (
            not self.delay and self.count not in (LOW_WORKER_COUNT, HIGH_WORKER_COUNT)
        ):
            return
        if (
            bound := (MIN_REMOTE_SPEED_VS_PEER if self.delay else MIN_SPEED_VS_PEER).get(name)
        ) and "speed_peer" in row:
            yield at_least(bound, PEER, row["speed_peer"]["median"])
        if self.delay:
            return
        if maximum := MAX_REQUESTS.get(name):
            yield {
                "target": f"<= {maximum} requests",
                "measured": row["requests"],
                "met": row["requests"] <= maximum,
            }
        if "of_few" in row:
            yield at_least(MIN_SPEED_VS_LOW_COUNT, f"{LOW_WORKER_COUNT} workers", row["of_few"])
        yield at_least(MIN_FAIRNESS, "the largest share", row["share"])


def tables(
    setup: Setup, is_quick: bool, plotted: bool = False, can_delay: bool = False
) -> list[Workers | SaturatedLock]:
    """Return the tables that have selected rows. Installs python-redis-lock, or notes why it is left out."""
    names = (*MIN_SPEED_VS_PEER, TAKE) if is_quick else REDBOLT_ROWS
    redbolt_rows = [name for name in names if name != "RedLock" or len(setup.urls) > 1]
    counts = (
        PLOTTED_WORKER_COUNTS
        if plotted
        else (HIGH_WORKER_COUNT,)
        if is_quick
        else (LOW_WORKER_COUNT, HIGH_WORKER_COUNT)
    )
    on_loopback = {count: Workers(setup, count, redbolt_rows) for count in counts}
    on_loopback[HIGH_WORKER_COUNT].low_count_table = on_loopback.get(LOW_WORKER_COUNT)
    chosen: list[Workers | SaturatedLock] = [*on_loopback.values()]
    if not is_quick and can_delay:
        chosen.append(Workers(setup, REMOTE_WORKER_COUNT, redbolt_rows, ADDED_RTT))
    if not is_quick and find_spec("gunicorn"):
        chosen.append(Workers(setup, HIGH_WORKER_COUNT, redbolt_rows, http=True))
    elif not is_quick:
        on_loopback[HIGH_WORKER_COUNT].skip_peer("gunicorn", "it is not installed")
    if not is_quick and can_delay:
        chosen += [SaturatedLock(setup, load) for load in LOADS]
    if not (chosen := [table for table in chosen if table.names]):
        return []
    try:
        packages = environments.site_packages(PEER)
    except environments.Unavailable as error:
        for table in chosen:
            table.skip_peer(PEER, str(error))
    else:
        for table in chosen:
            table.add_peer(packages)
    return chosen


def curves(scenarios: Sequence[Scenario]) -> dict[str, list[tuple[int, float, float]]]:
    """Return the points of the plot by row: workers, sales per second, and fairness (slowest / fastest)."""
    points: dict[str, list[tuple[int, float, float]]] = {}
    for table in scenarios:
        if isinstance(table, Workers) and not table.delay and not table.http:
            for name in filter(table.passes.__contains__, PLOTTED_ROWS):
                label, row = f"redbolt {name}" if name in REDBOLT_ROWS else name, table.figures(name)
                points.setdefault(label, []).append((table.count, row["sales"], row["share"]))
    return points
