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

from bench.arguments import ASYNCIO_GROUPS
from bench.baselines.baseline import Baseline
from bench.cycles.scenarios import THREADS, Result, Scenario, Setup, at_least, at_most, ratio_to_baseline
from bench.harness import environments
from bench.harness.environments import Unavailable
from bench.harness.runner import Slice, latency_percentiles, rate, ratios, summary
from bench.peers import RedboltRow, ThreadedRow, Worker
from bench.stock.run import RowSpec, RunConfig, measure

__all__ = ["NOTE", "Cycles", "ManyTasks", "Stock", "scenarios"]

ROOT = Path(__file__).parents[2]
LOOPS = ("asyncio", "uvloop")
PEERS: Mapping[str, str] = {
    "redlock-ng": "redlock-ng async",
    "aioredlock": "aioredlock",
    "pottery": "pottery AIORedlock",
}
"""The libraries compared with RedLock. Maps each library (and environment) name to its row title."""

TASKS = 100
MAX_BASELINE_RATIOS: Mapping[int, Mapping[str, float]] = {
    1: {"asyncio": 1.75, "uvloop": 1.5},
    5: {"asyncio": 1.5, "uvloop": 1.3},
}
"""The highest allowed cycle time as a multiple of the C baseline's, by server count and event loop."""
MIN_SPEEDUP = 3.0
"""The minimum required speedup over the fastest other library on the same type of event loop."""
MIN_TASK_TO_THREAD_RATIO = 1.5
"""The lowest allowed throughput of tasks, as a multiple of the throughput of threads."""

UNITS_TO_SELL = 2000
"""The total number of units sold per run. With fewer, one sale would skew the fairness measured halfway."""
PASSES, QUICK_PASSES = 5, 1
"""The number of passes in the stock scenario, for a full run and for ``--quick``."""
STOCK_TIMEOUT = 120.0
"""The timeout for one run of the stock scenario, in seconds."""

NOTE = """\
Asyncio rows: one task, unless the title says more; their name ends with the event loop. A peer is compared
with redbolt on the same loop. Stock: see `python -m bench stock`; "x alone" is beside one thread, or one task
on the same loop."""


class _AsyncioScenario(Scenario):
    """The base class for scenarios that use locks from asyncio tasks."""

    def __init__(self, setup: Setup, title: str) -> None:
        super().__init__(setup, title)
        self.native_loops: dict[str, str] = {}
        """Maps each native-engine row to its event loop. Only these rows have performance targets."""
        self.peer_loops: dict[str, str] = {}
        """Maps each peer library's row to its event loop."""
        self.loops = LOOPS if find_spec("uvloop") else LOOPS[:1]
        if self.loops != LOOPS:
            self.skip_peer("uvloop", "it is not installed")

    def start_worker(
        self, name: str, library: str, loop: str, urls: Sequence[str], tasks: int = 1, **options: Any
    ) -> Worker:
        """Start the worker process for a row, in the library's own virtual environment if it has one."""
        interpreter = environments.python(library) if library in PEERS else sys.executable
        command = [str(interpreter), "-P", "-m", "bench.cycles.aio_worker"]
        env = {"PYTHONPATH": str(ROOT)}
        key = self.setup.key()
        return Worker(name, command, urls, key, env, library=library, loop=loop, tasks=tasks, options=options)

    def add_locks(self, lock_type: str, urls: Sequence[str], tasks: int = 1) -> None:
        """Add a redbolt row for each combination of engine and event loop."""
        for engine in self.setup.engines:
            for loop in self.loops:
                name = f"{RedboltRow.title(lock_type, engine)}, {loop}"
                make = partial(self.start_worker, name, "redbolt", loop, urls, tasks, engine=engine)
                self.add(name, make, self.setup.is_engine_forced)
                if engine == "native":
                    self.native_loops[name] = loop

    def add_redis_asyncio(self, urls: Sequence[str], tasks: int = 1) -> None:
        """Add redis.asyncio's own Lock on each loop."""
        if self.setup.requires_peers and not HIREDIS_AVAILABLE:
            self.skip_peer("redis.asyncio with hiredis", "hiredis is not installed")
        for loop in self.loops:
            name = f"redis.asyncio Lock, {'' if HIREDIS_AVAILABLE else 'without hiredis, '}{loop}"
            self.rows.append(self.start_worker(name, "redis.asyncio", loop, urls, tasks))
            self.peer_loops[name] = loop

    def add_peers(self, urls: Sequence[str], is_multi_node: bool = True) -> None:
        """Add a row for each peer library's async RedLock on each event loop, installing it if needed."""
        for library, title in PEERS.items():
            try:
                for loop in self.loops:
                    name = f"{title}, {loop}"
                    self.rows.append(self.start_worker(name, library, loop, urls))
                    self.peer_loops[name] = loop
            except (Unavailable, ImportError) as error:
                self.skip_peer(title, str(error))


class Cycles(_AsyncioScenario):
    """Measures uncontended acquire and release in one task: a Lock on one server, or a RedLock on several."""

    is_plotted = True

    def __init__(self, setup: Setup, urls: Sequence[str]) -> None:
        count = len(urls)
        super().__init__(setup, f"asyncio, {'one node' if count == 1 else f'{count} nodes'}")
        self.best_cpu_pinning = "together" if count == 1 else "apart"
        self.bounds = MAX_BASELINE_RATIOS.get(count, {})
        baseline = Baseline(urls, setup.key())
        self.release_command = baseline.release_command
        self.rows.append(baseline)
        self.add_locks("Lock" if count == 1 else "RedLock", urls)
        if count == 1:
            self.add_redis_asyncio(urls)
        else:
            self.add_peers(urls)

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row_slices = slices[name]
        baseline = ratio_to_baseline(row_slices, slices)
        targets = []
        loop = self.native_loops.get(name, "")
        if loop in self.bounds:
            if baseline:
                targets.append(at_most(self.bounds[loop], "baseline", baseline["baseline"]["median"]))
            if peer := self.fastest_peer(loop, slices):
                speedup = median(ratios(slices[peer], row_slices))
                targets.append(at_least(MIN_SPEEDUP, f"faster than {peer}", speedup))
        return {"row": name, **latency_percentiles(row_slices), **baseline, "targets": targets}

    def fastest_peer(self, loop: str, slices: Mapping[str, Sequence[Slice]]) -> str | None:
        """Return the row name of the fastest peer library on this event loop, or None if none ran."""
        names = [name for name, peer_loop in self.peer_loops.items() if peer_loop == loop and name in slices]
        return min(names, key=lambda name: latency_percentiles(slices[name])["p50_us"], default=None)


class ManyTasks(_AsyncioScenario):
    """Compares the throughput of tasks and threads on one server. Each task or thread locks its own key."""

    best_cpu_pinning = "free"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, f"asyncio, {TASKS} tasks on {TASKS} keys, one node")
        self.plan = type(setup.plan)(setup.plan.passes, 2 * setup.plan.seconds, setup.plan.limit)
        urls = setup.urls[:1]
        self.threaded_rows: dict[str, str] = {}
        """Maps each redbolt asyncio row to the threaded row with the same engine."""
        for engine in setup.engines:
            title = RedboltRow.title("Lock", engine)
            with_threads = f"{title}, {THREADS} threads on {THREADS} keys"
            self.add(
                with_threads, partial(self.threaded_row, with_threads, urls, engine), setup.is_engine_forced
            )
            self.threaded_rows |= {f"{title}, {loop}": with_threads for loop in self.loops}
        self.add_locks("Lock", urls, TASKS)
        self.add_redis_asyncio(urls, TASKS)

    def threaded_row(self, name: str, urls: Sequence[str], engine: str) -> ThreadedRow:
        row = ThreadedRow([RedboltRow("Lock", urls, self.setup.key(), engine) for _ in range(THREADS)])
        row.name = name
        return row

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row_slices = slices[name]
        row: Result = {
            "row": name,
            "rate": median(map(rate, row_slices)),
            **latency_percentiles(row_slices),
            "targets": [],
        }
        threads = self.threaded_rows.get(name)
        if threads in slices:
            ratio = row["ratio"] = summary(ratios(row_slices, slices[threads], rate))
            if name in self.native_loops:
                row["targets"].append(
                    at_least(MIN_TASK_TO_THREAD_RATIO, f"{THREADS} threads", ratio["median"])
                )
        return row


class Stock(_AsyncioScenario):
    """Measures many tasks or threads that decrement one stock counter under one lock; see `bench.stock`."""

    best_cpu_pinning = "free"

    def __init__(self, setup: Setup, urls: Sequence[str], work: int, passes: int) -> None:
        nodes_label = "one node" if len(urls) == 1 else f"{len(urls)} nodes"
        super().__init__(setup, f"stock, {TASKS} contenders, {nodes_label}, {work:,} deductions")
        self.passes = passes
        self.config = RunConfig([*urls], TASKS, 1, work, STOCK_TIMEOUT)
        self.specs = [*self.row_specs("Lock" if len(urls) == 1 else "RedLock")]

    @property
    def steps(self) -> int:
        return len(self.specs) * self.passes

    def row_specs(self, lock: str) -> Iterator[RowSpec]:
        """Yield rows for threads, for tasks on each loop, for redis.asyncio and for no lock at all."""
        label, engines = f"redbolt {lock}", self.setup.engines
        first, native = {"engine": engines[0]}, {"engine": "native"}
        renewed = native | {"renewed": True}
        yield RowSpec(f"{label}, one thread alone", "redbolt", first, alone=True)
        if "native" in engines:
            yield RowSpec(f"{label}, native, threads, fixed lease", "redbolt", native)
            yield RowSpec(f"{label}, native, threads, renewed lease", "redbolt", renewed)
        for loop in self.loops:
            spec, loop_option = partial(RowSpec, group=loop), {"loop": loop}
            yield spec(f"{label}, one task alone, {loop}", "redbolt", first | loop_option, alone=True)
            for engine in engines:
                yield spec(
                    f"{label}, {engine}, {loop}, fixed lease", "redbolt", {"engine": engine} | loop_option
                )
                if engine == "native":
                    yield spec(f"{label}, native, {loop}, renewed lease", "redbolt", renewed | loop_option)
            if lock == "Lock":
                yield spec(f"redis.asyncio Lock, {loop}", "redis.asyncio", loop_option)
        yield RowSpec("no lock, asyncio", "none", {"loop": "asyncio"}, group="asyncio")

    def run(self, step: Callable[[], None]) -> Result:
        rows = measure(self.specs, self.config, self.passes, lambda title: None, step)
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
    groups = groups or ASYNCIO_GROUPS
    server_sets = [setup.urls[:1], *([setup.urls] if len(setup.urls) > 1 else [])]
    if "cycles" in groups:
        yield from (partial(Cycles, setup, urls) for urls in server_sets)
    if "tasks" in groups:
        yield partial(ManyTasks, setup)
    if "stock" in groups:
        passes = min(QUICK_PASSES if quick else PASSES, setup.plan.passes)
        yield from (partial(Stock, setup, urls, UNITS_TO_SELL, passes) for urls in server_sets)
