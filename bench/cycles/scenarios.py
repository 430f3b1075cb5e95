"""Benchmark scenarios. Each measures a group of cases (rows), and checks them against performance targets."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from statistics import median
from typing import Any, ClassVar

import redis
from redis.utils import HIREDIS_AVAILABLE

from bench.baselines.baseline import Baseline, ReentrantBaseline
from bench.harness.environments import Unavailable
from bench.harness.interrupts import sigint_blocked
from bench.harness.names import section_id
from bench.harness.runner import (
    Plan,
    Row,
    Slice,
    gc_disabled,
    interleave,
    latency_percentiles,
    p50,
    pass_order,
    rate,
    ratios,
    run_slice,
    summary,
    usable_slices,
)
from bench.peers import Peer, RedboltRow, RedisPyRow, RedlockPyRow, ThreadedRow, Worker
from redbolt.local import LocalNodes

__all__ = [
    "ImportTime",
    "ManyNodes",
    "OneNode",
    "OneNodeStopped",
    "Scenario",
    "Setup",
    "ThreadsOnSeparateKeys",
]

Result = dict[str, Any]
RowWrapper = Callable[[Callable[[], Row]], Row]
THREADS = 8
SPEEDUP_KEYS = {RedisPyRow.title: "speed_redis_py", RedlockPyRow.title: "speed_redlock_py"}
"""Maps the most common libraries to the result key that holds the speedup over them."""
NOT_MEASURED = "not measured: it did no cycle, or there was no pass in which all did"


@dataclass
class Setup:
    """The configuration of a benchmark run. The multi-server performance targets assume five servers."""

    urls: list[str]
    engines: Sequence[str]
    plan: Plan
    is_engine_forced: bool = False
    peers: Sequence[Peer] = ()
    requires_peers: bool = False
    """If true, a missing peer library aborts the run. If false, the report lists it as not run."""
    nodes: LocalNodes | None = None
    rows: re.Pattern[str] = re.compile("")
    """The ``--rows`` pattern, which selects rows in the tables of `bench.usage`."""
    _key_counter: Iterator[int] = field(default_factory=count)

    def key(self) -> str:
        """Return a unique lock name; all names have the same length."""
        return f"bench:{os.getpid():07d}:{next(self._key_counter):03d}"


def at_most(bound: float, text: str, measured: float) -> Result:
    return {"target": f"<= {bound:.2f} x {text}", "measured": measured, "met": measured <= bound}


def at_least(bound: float, text: str, measured: float) -> Result:
    return {"target": f">= {bound:.2f} x {text}", "measured": measured, "met": measured >= bound}


def ratio_to_baseline(
    row_slices: Sequence[Slice],
    slices: Mapping[str, Sequence[Slice]],
    measure: Callable[[Slice], float] = p50,
) -> Result:
    """Return a row's ratio to the C baseline, or an empty dict if the baseline did not run."""
    baseline = slices.get(Baseline.name)
    return {"baseline": summary(ratios(row_slices, baseline, measure))} if baseline else {}


def failures(slices: Sequence[Slice]) -> Result:
    """Return the number of failed cycles and the first error, or an empty dict if no cycle failed."""
    count = sum(done.failed for done in slices)
    causes = [done.cause for done in slices if done.cause]
    notes = [f"the first to fail: {causes[0]}"] if causes else []
    return {"failed": count, "notes": notes, "wrong": True} if count else {}


class Scenario:
    """A group of benchmark cases (rows) that are compared. Rows that cannot run are listed with a reason."""

    best_cpu_pinning = "apart"
    """The CPU pinning that makes the baseline fastest: separate cores ("apart") or one ("together")."""
    is_plotted = False
    """Whether ``--plot`` includes this scenario's latencies."""
    release_command = ""
    """The name of the Redis command used for releases on the first server, or empty if it is not known."""

    def __init__(self, setup: Setup, title: str) -> None:
        self.setup = setup
        self.title = title
        self.id = section_id(title)
        self.plan = setup.plan
        self.rows: list[Row] = []
        self.missing: list[Result] = []
        self.slices: dict[str, list[Slice]] = {}

    @property
    def steps(self) -> int:
        """The number of times that `run` calls its `step`."""
        return len(self.rows) * (self.plan.passes + 1)

    def add(self, title: str, make: Callable[[], Row], is_engine_forced: bool = False) -> None:
        """Create and add a row. An ImportError is noted in the report, or raised if ``is_engine_forced`` is
        true.
        """
        try:
            self.rows.append(make())
        except ImportError as error:
            if is_engine_forced:
                raise
            self.missing.append({"row": title, "missing": f"not run: {error.__cause__ or error}"})

    def add_redbolt(self, lock_type: str, urls: Sequence[str], wrap: RowWrapper | None = None) -> None:
        """Add one row per engine for the redbolt lock class named ``lock_type``."""
        for engine in self.setup.engines:

            def make_row(engine: str = engine) -> Row:
                return RedboltRow(lock_type, urls, self.setup.key(), engine)

            def make(make_row: Callable[[], Row] = make_row) -> Row:
                return wrap(make_row) if wrap else make_row()

            self.add(RedboltRow.title(lock_type, engine), make, self.setup.is_engine_forced)

    def add_peers(self, urls: Sequence[str], is_multi_node: bool) -> None:
        """Add a row for each single-server peer library, or with ``is_multi_node`` for each Redlock library.

        Missing libraries are installed first.
        """
        for peer in self.setup.peers:
            if peer.is_multi_node != is_multi_node:
                continue
            try:
                self.rows.append(peer.row(urls, self.setup.key()))
            except Unavailable as error:
                self.skip_peer(peer.name, str(error))

    def skip_peer(self, peer: str, reason: str) -> None:
        """Report a peer library as skipped, or raise `Unavailable` if all peer libraries are required."""
        if self.setup.requires_peers:
            self.close()  # this runs during __init__, so the caller has no object to close
            raise Unavailable(f"{peer}: {reason}")
        print(f"bench: left out: {peer}: {reason}", file=sys.stderr, flush=True)
        self.missing.append({"row": peer, "missing": f"not run: {reason}"})

    @property
    def versions(self) -> list[str]:
        """The versions of the peers that run in separate environments."""
        return [row.versions for row in self.rows if isinstance(row, Worker)]

    def run_catching_errors(self, step: Callable[[], None]) -> Result:
        """Call `run`, and turn an exception into a result that reports the failure."""
        try:
            return {"id": self.id, **self.run(step)}
        except Exception as error:
            reason = f"broken off: {type(error).__name__}: {error}"
            return {
                "id": self.id,
                "title": self.title,
                "rows": [{"row": "all", "missing": reason, "targets": [], "wrong": True}],
            }

    def run(self, step: Callable[[], None]) -> Result:
        """Run all rows and return the result."""
        done = interleave(self.rows, self.plan, step)
        self.slices = usable_slices(done)
        results = [self.result(row.name, done, self.slices) for row in self.rows]
        return {"title": self.title, "rows": results + self.missing}

    def result(
        self, name: str, done: Mapping[str, Sequence[Slice]], usable: dict[str, list[Slice]]
    ) -> Result:
        """Return the result of one row, with the number of its failed cycles."""
        unmeasured: Result = {"row": name, "missing": NOT_MEASURED, "targets": []}
        row = self.evaluate(name, usable) if name in usable else unmeasured
        return row | failures(done[name])

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        """Compute one row's statistics, and check them against its performance targets."""
        raise NotImplementedError

    def close(self) -> None:
        """Close all connections."""
        for row in self.rows:
            row.close()


class _CycleScenario(Scenario):
    """Compares uncontended acquire and release times with the C baseline and with other libraries."""

    is_plotted = True
    # Maps each row name to its targets: the maximum time ratio to each baseline, and the minimum speedup over
    # each peer library.
    bounds: Mapping[str, tuple[Mapping[str, float], Mapping[str, float]]]

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row_slices = slices[name]
        targets = []
        max_ratios, min_speedups = self.bounds.get(name, ({}, {}))
        for other, bound in max_ratios.items():
            if other in slices:
                label = "baseline" if other == Baseline.name else other
                targets.append(at_most(bound, label, median(ratios(row_slices, slices[other]))))
        for peer, bound in min_speedups.items():
            if peer in slices:
                times = median(ratios(slices[peer], row_slices))
                targets.append(at_least(bound, f"faster than {peer}", times))
        speeds = {
            key: summary(ratios(slices[peer], row_slices))
            for peer, key in SPEEDUP_KEYS.items()
            if peer in slices
        }
        return {
            "row": name,
            **latency_percentiles(row_slices),
            **ratio_to_baseline(row_slices, slices),
            **speeds,
            "targets": targets,
        }


class OneNode(_CycleScenario):
    """Measures an uncontended Lock on one server."""

    best_cpu_pinning = "together"
    bounds = {  # noqa: RUF012
        "redbolt Lock, native": ({Baseline.name: 1.20}, {RedisPyRow.title: 3.2}),
        "redbolt Lock, pure": ({}, {RedisPyRow.title: 1 / 0.85}),
        "redbolt ReentrantLock, native": ({ReentrantBaseline.name: 1.25}, {}),
        "redbolt compat Lock, native": ({}, {RedisPyRow.title: 3.0}),
    }

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, "one node")
        urls = setup.urls[:1]
        baseline = Baseline(urls, setup.key())
        self.release_command = baseline.release_command
        self.rows += [baseline, ReentrantBaseline(urls, setup.key())]
        for lock_type in ("Lock", "ReentrantLock", "compat Lock"):
            self.add_redbolt(lock_type, urls)
        if setup.requires_peers and not HIREDIS_AVAILABLE:
            self.skip_peer("redis-py with hiredis", "hiredis is not installed")
        self.rows.append(RedisPyRow(redis.Redis.from_url(urls[0]), setup.key()))
        self.add_peers(urls, is_multi_node=False)


class ManyNodes(_CycleScenario):
    """Measures an uncontended RedLock across all servers."""

    five_node_bounds = {  # noqa: RUF012
        "redbolt RedLock, native": (
            {Baseline.name: 1.10},
            {RedlockPyRow.title: 6.0, "redlock-ng": 4.5, "node redlock": 2.0},
        ),
        "redbolt RedLock, pure": ({}, {RedlockPyRow.title: 2.0}),
    }

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, f"{len(setup.urls)} nodes")
        self.bounds = self.five_node_bounds if len(setup.urls) == 5 else {}
        self.rows.append(Baseline(setup.urls, setup.key()))
        self.add_redbolt("RedLock", setup.urls)
        try:
            self.rows.append(RedlockPyRow(setup.urls, setup.key()))
        except ImportError as error:
            self.skip_peer(RedlockPyRow.title, str(error))
        self.add_peers(setup.urls, is_multi_node=True)


class OneNodeStopped(Scenario):
    """Compares RedLock with all servers running and with one server paused, a different one in each pass."""

    def __init__(self, setup: Setup, nodes: LocalNodes) -> None:
        super().__init__(setup, f"one of {len(setup.urls)} nodes stopped")
        self.nodes = nodes
        self.warm_up_plan = replace(self.plan, seconds=self.plan.seconds / 2)
        self.rows.append(Baseline(setup.urls, setup.key()))
        self.add_redbolt("RedLock", setup.urls)
        self.missing.append({"row": RedlockPyRow.title, "missing": "not run: it hangs for over 8 s"})

    @property
    def steps(self) -> int:
        return len(self.rows) * self.plan.passes * 4

    def run(self, step: Callable[[], None]) -> Result:
        healthy: dict[str, list[Slice]] = {row.name: [] for row in self.rows}
        stopped: dict[str, list[Slice]] = {row.name: [] for row in self.rows}
        warm_ups: dict[str, list[Slice]] = {row.name: [] for row in self.rows}
        worst_ns = dict.fromkeys(stopped, 0)

        def run_pass(number: int, into: dict[str, list[Slice]]) -> None:
            for plan in (self.warm_up_plan, self.plan):
                for row in pass_order(self.rows, number):
                    with gc_disabled():
                        done = run_slice(row, plan.seconds, plan.limit)
                    (into if plan is self.plan else warm_ups)[row.name].append(done)
                    if into is stopped:
                        worst_ns[row.name] = max([worst_ns[row.name], *done.took_ns])
                    step()

        for number in range(self.plan.passes):
            run_pass(number, healthy)
            node = self.nodes[number % len(self.setup.urls)]
            node.pause()
            try:
                run_pass(number, stopped)
            finally:
                node.resume()

        usable = usable_slices(
            {**healthy, **{f"{name}, stopped": row_slices for name, row_slices in stopped.items()}}
        )
        results: list[Result] = []
        for row in self.rows:
            name = row.name
            failed = failures([*healthy[name], *stopped[name], *warm_ups[name]])
            row_slices = usable.get(f"{name}, stopped", [])
            if not row_slices or name not in usable:
                results.append({"row": name, "missing": NOT_MEASURED, "targets": [], **failed})
                continue
            ratio = summary(ratios(row_slices, usable[name]))
            has_target = isinstance(row, RedboltRow) and len(self.setup.urls) == 5
            targets = [at_most(1.15, "healthy", ratio["median"])] if has_target else []
            result = {
                "row": name,
                "healthy_p50_us": latency_percentiles(usable[name])["p50_us"],
                **latency_percentiles(row_slices),
            }
            result |= {"worst_us": worst_ns[name] / 1e3, "ratio": ratio, "targets": targets}
            results.append(result | failed)
        return {"title": self.title, "rows": results + self.missing}


class ThreadsOnSeparateKeys(Scenario):
    """Several threads on one server, each with its own lock."""

    best_cpu_pinning = "free"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, f"{THREADS} threads on {THREADS} keys, one node")
        self.plan = replace(setup.plan, seconds=2 * setup.plan.seconds)
        urls = setup.urls[:1]
        client = redis.Redis.from_url(urls[0])

        def threads(make_row: Callable[[], Row]) -> Row:
            return ThreadedRow([make_row() for _ in range(THREADS)])

        self.rows.append(threads(lambda: Baseline(urls, setup.key())))
        self.add_redbolt("Lock", urls, threads)
        self.rows.append(threads(lambda: RedisPyRow(client, setup.key())))

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row_slices = slices[name]
        row: Result = {
            "row": name,
            "rate": median(map(rate, row_slices)),
            **latency_percentiles(row_slices),
            "targets": [],
        }
        row |= ratio_to_baseline(row_slices, slices, rate)
        if name == "redbolt Lock, native" and "baseline" in row:
            row["targets"].append(at_least(0.75, "baseline", row["baseline"]["median"]))
        return row


class ImportTime(Scenario):
    """Compares the start of redbolt and of `install` with the import of redis, in fresh interpreters."""

    best_cpu_pinning = ""
    code = "import time; start = time.perf_counter_ns(); {}; print(time.perf_counter_ns() - start)"
    baseline = "import redis"
    statements: ClassVar = {
        baseline: baseline,
        "import redbolt": "import redbolt",
        "install()": "import redbolt.compat; redbolt.compat.install()",
    }
    max_ratios: ClassVar = {"import redbolt": 1.10, "install()": 1.5}

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, "import")
        self.repetitions = max(self.plan.passes, 15)

    @property
    def steps(self) -> int:
        return len(self.statements) * (self.repetitions + 1)

    def run(self, step: Callable[[], None]) -> Result:
        # Imports use byte code, like an installed package. The first run may write it and is not counted.
        env = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        took_ns: dict[str, list[int]] = {row: [] for row in self.statements}
        for number in range(-1, self.repetitions):
            for row in sorted(took_ns, reverse=number % 2 == 0):
                command = [sys.executable, "-c", self.code.format(self.statements[row])]
                with sigint_blocked():
                    out = subprocess.check_output(command, timeout=60, env=env)
                if number >= 0:
                    took_ns[row].append(int(out))
                step()
        results: list[Result] = []
        for row, times in took_ns.items():
            figures_ms = {"p50_ms": median(times) / 1e6, "best_ms": min(times) / 1e6}
            result: Result = {"row": row, **figures_ms, "targets": []}
            if row != self.baseline:
                pairs = zip(times, took_ns[self.baseline], strict=True)
                ratio = summary([row_ns / baseline_ns for row_ns, baseline_ns in pairs])
                target = at_most(self.max_ratios[row], self.baseline, ratio["median"])
                result |= {"ratio": ratio, "targets": [target]}
            results.append(result)
        return {"title": self.title, "rows": results}
