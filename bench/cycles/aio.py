"""``python -m bench --asyncio``: tasks instead of threads, on asyncio's own event loop and on uvloop.

Each asyncio row runs in its own process and keeps one event loop for the whole run; see
`bench.cycles.aio_worker`. redbolt is compared with other libraries on the same type of event loop.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any

from redis.utils import HIREDIS_AVAILABLE

from bench.baselines.baseline import Baseline
from bench.cycles.scenarios import THREADS, Result, Scenario, Setup, at_least, at_most, beside_baseline
from bench.harness import environments
from bench.harness.environments import Unavailable
from bench.harness.runner import Slice, figures, rate, ratios, summary
from bench.peers import Redbolt, Threads, Worker
from bench.stock.run import Entry, RunConfig, measure

__all__ = ["GROUPS", "NOTE", "Cycles", "ManyTasks", "Stock", "scenarios"]

ROOT = Path(__file__).parents[2]
LOOPS = ("asyncio", "uvloop")
GROUPS = ("cycles", "tasks", "stock")
PEERS: Mapping[str, str] = {
    "redlock-ng": "redlock-ng async",
    "aioredlock": "aioredlock",
    "pottery": "pottery AIORedlock",
}
"""The libraries compared with RedLock. Maps each library (and environment) name to its row title."""

TASKS = 100
BOUNDS: Mapping[int, Mapping[str, float]] = {
    1: {"asyncio": 1.75, "uvloop": 1.5},
    5: {"asyncio": 1.5, "uvloop": 1.3},
}
"""The highest allowed cycle time as a multiple of the C baseline's, by server count and event loop."""
FASTER = 3.0
"""The minimum required speedup over the fastest other library on the same type of event loop."""
CROWDED = 1.5
"""The lowest allowed throughput of tasks, as a multiple of the throughput of threads."""

WORK = 2000
"""The total number of units sold per run. With fewer, one sale would skew the fairness measured halfway."""
PASSES, QUICK_PASSES = 5, 1
"""The number of passes in the stock scenario, for a full run and for ``--quick``."""
STOCK_TIMEOUT = 120.0
"""The timeout for one run of the stock scenario, in seconds."""

NOTE = """\
Asyncio rows: one task, unless the title says more; their name ends with the event loop. A peer is compared
with redbolt on the same loop. Stock: see `python -m bench stock`; "x alone" is beside one thread, or one task
on the same loop."""


class _Asyncio(Scenario):
    """The base class for scenarios that use locks from asyncio tasks."""

    def __init__(self, setup: Setup, title: str) -> None:
        super().__init__(setup, title)
        self.native: dict[str, str] = {}
        """Maps each native-engine row to its event loop. Only these rows have performance targets."""
        self.peer_loops: dict[str, str] = {}
        """Maps each peer library's row to its event loop."""
        self.loops = LOOPS if find_spec("uvloop") else LOOPS[:1]
        if self.loops != LOOPS:
            self.leave_out("uvloop", "it is not installed")

    def worker(
        self, name: str, library: str, loop: str, urls: Sequence[str], tasks: int = 1, **options: Any
    ) -> Worker:
        """Start the worker process for a row, in the library's own virtual environment if it has one."""
        interpreter = environments.python(library) if library in PEERS else sys.executable
        command = [str(interpreter), "-P", "-m", "bench.cycles.aio_worker"]
        env = {"PYTHONPATH": str(ROOT)}
        key = self.setup.key()
        return Worker(name, command, urls, key, env, library=library, loop=loop, tasks=tasks, options=options)

    def add_locks(self, what: str, urls: Sequence[str], tasks: int = 1) -> None:
        """Add a redbolt row for each combination of engine and event loop."""
        for engine in self.setup.engines:
            for loop in self.loops:
                name = f"{Redbolt.title(what, engine)}, {loop}"
                make = partial(self.worker, name, "redbolt", loop, urls, tasks, engine=engine)
                self.add(name, make, self.setup.forced)
                if engine == "native":
                    self.native[name] = loop

    def add_redis(self, urls: Sequence[str], tasks: int = 1) -> None:
        """Add redis.asyncio's own Lock on each loop."""
        if self.setup.required and not HIREDIS_AVAILABLE:
            self.leave_out("redis.asyncio with hiredis", "hiredis is not installed")
        for loop in self.loops:
            name = f"redis.asyncio Lock, {'' if HIREDIS_AVAILABLE else 'without hiredis, '}{loop}"
            self.rows.append(self.worker(name, "redis.asyncio", loop, urls, tasks))
            self.peer_loops[name] = loop

    def add_peers(self, urls: Sequence[str], many_nodes: bool = True) -> None:
        """Add a row for each peer library's async RedLock on each event loop, installing it if needed."""
        for library, title in PEERS.items():
            try:
                for loop in self.loops:
                    name = f"{title}, {loop}"
                    self.rows.append(self.worker(name, library, loop, urls))
                    self.peer_loops[name] = loop
            except (Unavailable, ImportError) as error:
                self.leave_out(title, str(error))


class Cycles(_Asyncio):
    """Measures uncontended acquire and release in one task: a Lock on one server, or a RedLock on several."""

    drawn = True

    def __init__(self, setup: Setup, urls: Sequence[str]) -> None:
        count = len(urls)
        super().__init__(setup, f"asyncio, {'one node' if count == 1 else f'{count} nodes'}")
        self.fastest = "together" if count == 1 else "apart"
        self.bounds = BOUNDS.get(count, {})
        baseline = Baseline(urls, setup.key())
        self.released_by = baseline.released_by
        self.rows.append(baseline)
        self.add_locks("Lock" if count == 1 else "RedLock", urls)
        if count == 1:
            self.add_redis(urls)
        else:
            self.add_peers(urls)

    def judge(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        mine = slices[name]
        baseline = beside_baseline(mine, slices)
        targets = []
        loop = self.native.get(name, "")
        if loop in self.bounds:
            if baseline:
                targets.append(at_most(self.bounds[loop], "baseline", baseline["baseline"]["median"]))
            if peer := self.fastest_peer(loop, slices):
                times = median(ratios(slices[peer], mine))
                targets.append(at_least(FASTER, f"faster than {peer}", times))
        return {"row": name, **figures(mine), **baseline, "targets": targets}

    def fastest_peer(self, loop: str, slices: Mapping[str, Sequence[Slice]]) -> str | None:
        """Return the row name of the fastest peer library on this event loop, or None if none ran."""
        names = [name for name, its in self.peer_loops.items() if its == loop and name in slices]
        return min(names, key=lambda name: figures(slices[name])["p50_us"], default=None)


class ManyTasks(_Asyncio):
    """Compares the throughput of tasks and threads on one server. Each task or thread locks its own key."""

    fastest = "free"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, f"asyncio, {TASKS} tasks on {TASKS} keys, one node")
        self.plan = type(setup.plan)(setup.plan.passes, 2 * setup.plan.seconds, setup.plan.limit)
        urls = setup.urls[:1]
        self.threads: dict[str, str] = {}
        """Maps each redbolt asyncio row to the threaded row with the same engine."""
        for engine in setup.engines:
            title = Redbolt.title("Lock", engine)
            with_threads = f"{title}, {THREADS} threads on {THREADS} keys"
            self.add(with_threads, partial(self.of_threads, with_threads, urls, engine), setup.forced)
            self.threads |= {f"{title}, {loop}": with_threads for loop in self.loops}
        self.add_locks("Lock", urls, TASKS)
        self.add_redis(urls, TASKS)

    def of_threads(self, name: str, urls: Sequence[str], engine: str) -> Threads:
        row = Threads([Redbolt("Lock", urls, self.setup.key(), engine) for _ in range(THREADS)])
        row.name = name
        return row

    def judge(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        mine = slices[name]
        row: Result = {"row": name, "rate": median(map(rate, mine)), **figures(mine), "targets": []}
        threads = self.threads.get(name)
        if threads in slices:
            ratio = row["ratio"] = summary(ratios(mine, slices[threads], rate))
            if name in self.native:
                row["targets"].append(at_least(CROWDED, f"{THREADS} threads", ratio["median"]))
        return row


class Stock(_Asyncio):
    """Measures many tasks or threads that decrement one stock counter under one lock; see `bench.stock`."""

    fastest = "free"

    def __init__(self, setup: Setup, urls: Sequence[str], work: int, passes: int) -> None:
        where = "one node" if len(urls) == 1 else f"{len(urls)} nodes"
        super().__init__(setup, f"stock, {TASKS} contenders, {where}, {work:,} deductions")
        self.passes = passes
        self.config = RunConfig([*urls], TASKS, 1, work, STOCK_TIMEOUT)
        self.entries = [*self.choose("Lock" if len(urls) == 1 else "RedLock")]

    @property
    def steps(self) -> int:
        return len(self.entries) * self.passes

    def choose(self, lock: str) -> Iterator[Entry]:
        """Yield rows for threads, for tasks on each loop, for redis.asyncio and for no lock at all."""
        ours, engines = f"redbolt {lock}", self.setup.engines
        first, native = {"engine": engines[0]}, {"engine": "native"}
        renewed = native | {"renewed": True}
        yield Entry(f"{ours}, one thread alone", "redbolt", first, alone=True)
        if "native" in engines:
            yield Entry(f"{ours}, native, threads, fixed lease", "redbolt", native)
            yield Entry(f"{ours}, native, threads, renewed lease", "redbolt", renewed)
        for loop in self.loops:
            of, on = partial(Entry, beside=loop), {"loop": loop}
            yield of(f"{ours}, one task alone, {loop}", "redbolt", first | on, alone=True)
            for engine in engines:
                yield of(f"{ours}, {engine}, {loop}, fixed lease", "redbolt", {"engine": engine} | on)
                if engine == "native":
                    yield of(f"{ours}, native, {loop}, renewed lease", "redbolt", renewed | on)
            if lock == "Lock":
                yield of(f"redis.asyncio Lock, {loop}", "redis.asyncio", on)
        yield Entry("no lock, asyncio", "none", {"loop": "asyncio"}, beside="asyncio")

    def run(self, step: Callable[[], None]) -> Result:
        rows = measure(self.entries, self.config, self.passes, lambda title: None, step)
        return {"title": self.title, "rows": [*map(as_result, rows), *self.missing]}


def as_result(row: Mapping[str, Any]) -> Result:
    """Convert a row of `bench.stock` to the columns of this report."""
    names = "row", "deductions", "alone", "starved", "wait_p99_ms", "gave_up", "oversold"
    result: Result = {name: row[name] for name in (*names, "notes", "targets", "wrong") if name in row}
    if math.isfinite(uneven := row.get("uneven_half", math.inf)):
        result["uneven_half"] = uneven
    elif "uneven_half" in row:
        result["notes"] = [*row["notes"], "half-way most had sold nothing"]
    return result


def scenarios(setup: Setup, groups: Sequence[str], quick: bool) -> Iterator[Callable[[], Scenario]]:
    """Yield a factory for each scenario in ``groups``, or for all scenarios if ``groups`` is empty."""
    groups = groups or GROUPS
    server_sets = [setup.urls[:1], *([setup.urls] if len(setup.urls) > 1 else [])]
    if "cycles" in groups:
        yield from (partial(Cycles, setup, urls) for urls in server_sets)
    if "tasks" in groups:
        yield partial(ManyTasks, setup)
    if "stock" in groups:
        passes = min(QUICK_PASSES if quick else PASSES, setup.plan.passes)
        yield from (partial(Stock, setup, urls, WORK, passes) for urls in server_sets)
