"""``python -m bench workers``: single-threaded worker processes sell the same item."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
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
from bench.harness.patching import INSTALLED
from bench.harness.runner import summary
from bench.usage.sales import INITIAL_STOCK, verify_sales
from bench.workers.pools import Sell, gunicorn, processes, start_for_rows
from bench.workers.results import failed_row, measured_row, p99_ms
from bench.workers.saturated import LOADS, SaturatedLock
from bench.workers.server_reads import counting_requests
from bench.workers.shop import LUA, LUA_WITH_ID, PEER, REDBOLT_ROWS, REDIS_PY, RESERVE, TAKE, Sale, Shop

__all__ = ["Rush", "Workers", "curves", "tables"]

LOW_WORKER_COUNT, HIGH_WORKER_COUNT, REMOTE_WORKER_COUNT = 8, 32, 16
PLOTTED_WORKER_COUNTS = 1, 2, 4, LOW_WORKER_COUNT, 16, HIGH_WORKER_COUNT
PLOTTED_ROWS = "Lock", TAKE, INSTALLED, REDIS_PY, PEER, LUA_WITH_ID
ADDED_RTT = 0.0005
WARM_UP = 0.15  # seconds of contention before each slice
CROWD_WARM_UP = 0.3  # the same after install(), whose workers first have to detect their crowd
MIN_SPEED_VS_PEER = {"transaction": 1.7, "update": 1.7, "Lock": 1.15}
MIN_REMOTE_SPEED_VS_PEER = {"transaction": 1.7}
MIN_SPEED_VS_SCRIPT, MIN_REMOTE_SPEED_VS_SCRIPT, MIN_SPEED_VS_TRANSACTION = 2.0, 1.3, 4.0
MAX_REQUESTS = {"transaction": 3, "Lock": 5}
MIN_SPEED_VS_LOW_COUNT, MIN_FAIRNESS = 0.8, 0.9
INSTALLED_MIN_SPEED, INSTALLED_MIN_REMOTE_SPEED, INSTALLED_MIN_RUSH_SPEED = 1.0, 0.85, 0.95
INSTALLED_MIN_P99_SPEEDUP = 4
INSTALLED_MAX_RUSH_REQUESTS = 10
RUSH_HOLD, RUSH_TIMEOUT = 0.002, 1  # seconds
NOTE = """\
Workers make a new lock object for each sale; a plain lock surrounds a GET and a SET of redis-py. Requests are
the socket reads of all servers. Least/most compares the sales of the workers. A slice begins when all workers
are selling. Afterwards the stock must be exact, and no two sales may have seen the same remainder.
A worker keeps one Stock and gives each sale an id; the ids are deleted after each slice. The script with an
id is its fair peer: unlike the plain script, it deducts a repeated order once.
The row after install() is redis-py's lock in processes of its own; all other processes are unpatched."""
RUSH_NOTE = """\
In the rush, a sale sleeps while it holds the lock, and a buyer gives up after blocking_timeout. Waits are
measured in the worker, and include those that time out. Timeouts are the sum of all passes and warm-ups."""


class SliceFigures(NamedTuple):
    """The figures of one slice. ``requests`` is the number per sale, and ``share`` is the slowest worker's
    sales divided by the fastest's.
    """

    sales: float
    requests: float
    share: float
    wait_p99_ms: float
    timeouts: int


def slice_figures(
    sales: Sequence[Sale], workers: int, begin: float, end: float, requests: int
) -> SliceFigures:
    """Return the figures of the sales from ``begin`` to ``end``."""
    shares = Counter(sale.pid for sale in sales if sale.left is not None and begin <= sale.at < end)
    share = min(shares.values()) / max(shares.values()) if len(shares) == workers else 0.0
    return SliceFigures(
        sales=shares.total() / (end - begin),
        requests=requests / max(1, shares.total()),
        share=share,
        # Waits that outlast the slice count too, because they are often the longest.
        wait_p99_ms=p99_ms(sale.wait for sale in sales if sale.wait is not None and sale.at >= begin),
        timeouts=sum(sale.left is None for sale in sales),
    )


def warm_up_time(row: str) -> float:
    """Return for how many seconds a row's workers sell before each slice."""
    return CROWD_WARM_UP if row == INSTALLED else WARM_UP


def _at_most(maximum: int, unit: str, measured: float) -> Result:
    return {"target": f"<= {maximum} {unit}", "measured": measured, "met": measured <= maximum}


def _speed_target(row: Result, minimum: float) -> Iterator[Result]:
    if "speed_redis_py" in row:
        yield at_least(minimum, REDIS_PY, row["speed_redis_py"]["median"])


def _wait_target(row: Result) -> Iterator[Result]:
    if "p99_speedup" in row:
        yield at_least(INSTALLED_MIN_P99_SPEEDUP, "shorter p99 wait", row["p99_speedup"]["median"])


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
        title: str = "",
    ) -> None:
        kind = "gunicorn workers under HTTP load" if http else "workers" if count > 1 else "worker"
        super().__init__(setup, title or f"{count} {kind}" + (f", +{delay * 1000:g} ms RTT" if delay else ""))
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
            start_workers = partial(gunicorn if self.http else processes, stack, count=self.count)
            sell = start_for_rows(start_workers, shop, self.names)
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
        servers[0].set(self._shop.stock, INITIAL_STOCK)
        begin = time.monotonic() + warm_up_time(name)
        end = begin + self.plan.seconds
        with counting_requests(used, begin, end) as requests:
            sales = sell(name, end)
        self._shop.delete_orders(servers[0])
        remainders = [sale.left for sale in sales if sale.left is not None]
        verify_sales(remainders, int(servers[0].get(self._shop.stock)))
        return slice_figures(sales, self.count, begin, end, requests.result())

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
        if self._shop.blocking_timeout:
            row["timeouts"] = sum(one.timeouts for one in self.passes[name])
        else:
            del row["timeouts"]
        if not row["wait_p99_ms"]:
            del row["wait_p99_ms"]
        if name == INSTALLED and (speedups := self._p99_speedups(name)):
            row["p99_speedup"] = summary(speedups)
        if self.low_count_table and self.low_count_table.rate(name):
            row["of_few"] = row["sales"] / self.low_count_table.rate(name)
        has_targets = name in REDBOLT_ROWS and "native" in self.setup.engines
        return row | {"targets": [*self._targets(name, row)] if has_targets else []}

    def _p99_speedups(self, name: str) -> list[float]:
        """Return redis-py's p99 wait divided by this row's, for each pass."""
        pairs = zip(self.passes[name], self.passes.get(REDIS_PY, ()), strict=False)
        return [theirs.wait_p99_ms / ours.wait_p99_ms for ours, theirs in pairs if ours.wait_p99_ms]

    def _targets(self, name: str, row: Result) -> Iterator[Result]:
        if self.http:
            return
        if name != INSTALLED:
            yield from self._targets_of_own_api(name, row)
        elif self.delay:
            yield from _speed_target(row, INSTALLED_MIN_REMOTE_SPEED)
            yield from _wait_target(row)
        elif self.count == REMOTE_WORKER_COUNT:
            yield from _speed_target(row, INSTALLED_MIN_SPEED)

    def _targets_of_own_api(self, name: str, row: Result) -> Iterator[Result]:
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
            yield _at_most(maximum, "requests", row["requests"])
        if "of_few" in row:
            yield at_least(MIN_SPEED_VS_LOW_COUNT, f"{LOW_WORKER_COUNT} workers", row["of_few"])
        yield at_least(MIN_FAIRNESS, "the largest share", row["share"])


class Rush(Workers):
    """The table in which gunicorn's workers hold the lock for a while, and their waits can time out."""

    note = RUSH_NOTE

    def __init__(self, setup: Setup) -> None:
        # Scripts select the other tables by "holds", or by the worker count at the start of the title.
        title = (
            f"a rush on {HIGH_WORKER_COUNT} gunicorn workers, held for {RUSH_HOLD * 1000:g} ms, "
            f"{RUSH_TIMEOUT} s timeout"
        )
        super().__init__(setup, HIGH_WORKER_COUNT, ("Lock", INSTALLED), http=True, title=title)
        self.names = [name for name in self.names if name != LUA]
        self.plan = replace(self.plan, seconds=2 * self.plan.seconds)  # a slice must outlast the timeout
        self._shop = replace(self._shop, hold=RUSH_HOLD, blocking_timeout=RUSH_TIMEOUT)

    def _targets(self, name: str, row: Result) -> Iterator[Result]:
        if name == INSTALLED:
            yield from _speed_target(row, INSTALLED_MIN_RUSH_SPEED)
            yield from _wait_target(row)
            yield _at_most(INSTALLED_MAX_RUSH_REQUESTS, "requests", row["requests"])
            yield _at_most(0, "timeouts", row["timeouts"])


def tables(
    setup: Setup, is_quick: bool, plotted: bool = False, can_delay: bool = False
) -> list[Workers | SaturatedLock]:
    """Return the tables that have selected rows. Installs python-redis-lock, or notes why it is left out."""
    names = (*MIN_SPEED_VS_PEER, TAKE, INSTALLED) if is_quick else REDBOLT_ROWS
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
        chosen.append(Rush(setup))
    elif not is_quick:
        on_loopback[HIGH_WORKER_COUNT].skip_peer("gunicorn", "it is not installed")
    if not is_quick and can_delay:
        chosen += [SaturatedLock(setup, load) for load in LOADS]
    if not (chosen := [table for table in chosen if table.names]):
        return []
    with_peer = [table for table in chosen if not isinstance(table, Rush)]
    try:
        packages = environments.site_packages(PEER)
    except environments.Unavailable as error:
        for table in with_peer:
            table.skip_peer(PEER, str(error))
    else:
        for table in with_peer:
            table.add_peer(packages)
    return chosen


def curves(scenarios: Sequence[Scenario]) -> dict[str, list[tuple[int, float, float]]]:
    """Return the points of the plot by row: workers, sales per second, and fairness (slowest / fastest)."""
    points: dict[str, list[tuple[int, float, float]]] = {}
    for table in scenarios:
        if isinstance(table, Workers) and not table.delay and not table.http:
            for name in filter(table.passes.__contains__, PLOTTED_ROWS):
                label = f"redbolt {name.removeprefix('after ')}" if name in REDBOLT_ROWS else name
                row = table.figures(name)
                points.setdefault(label, []).append((table.count, row["sales"], row["share"]))
    return points
