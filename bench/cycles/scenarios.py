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
from typing import Any

import redis
from redis.utils import HIREDIS_AVAILABLE

from bench.baselines.baseline import Baseline, ReentrantBaseline
from bench.harness.environments import Unavailable
from bench.harness.names import section_id
from bench.harness.runner import (
    Plan,
    Row,
    Slice,
    attempt,
    complete,
    figures,
    interleave,
    order,
    p50,
    quiet,
    rate,
    ratios,
    summary,
)
from bench.peers import Peer, Redbolt, RedisPy, RedlockPy, Threads, Worker
from redbolt.local import LocalNodes

__all__ = ["Imports", "ManyNodes", "OneNode", "OneStopped", "Scenario", "Setup", "ThreadsOnKeys"]

Result = dict[str, Any]
Wrap = Callable[[Callable[[], Row]], Row]
THREADS = 8
SPEEDS = {RedisPy.title: "speed_redis_py", RedlockPy.title: "speed_redlock_py"}
"""Maps the most common libraries to the result key that holds the speedup over them."""
IDLE = "not measured: it did no cycle, or there was no pass in which all did"


@dataclass
class Setup:
    """The configuration of a benchmark run. The multi-server performance targets assume five servers."""

    urls: list[str]
    engines: Sequence[str]
    plan: Plan
    forced: bool = False
    peers: Sequence[Peer] = ()
    required: bool = False
    """If true, a missing peer library aborts the run. If false, the report lists it as not run."""
    nodes: LocalNodes | None = None
    rows: re.Pattern[str] = re.compile("")
    """The ``--rows`` pattern, which selects rows in the tables of `bench.usage`."""
    _numbers: Iterator[int] = field(default_factory=count)

    def key(self) -> str:
        """Return a unique lock name; all names have the same length."""
        return f"bench:{os.getpid():07d}:{next(self._numbers):03d}"


def at_most(bound: float, text: str, measured: float) -> Result:
    return {"target": f"<= {bound:.2f} x {text}", "measured": measured, "met": measured <= bound}


def at_least(bound: float, text: str, measured: float) -> Result:
    return {"target": f">= {bound:.2f} x {text}", "measured": measured, "met": measured >= bound}


def beside_baseline(
    mine: Sequence[Slice], slices: Mapping[str, Sequence[Slice]], measure: Callable[[Slice], float] = p50
) -> Result:
    """Return a row's ratio to the C baseline, or an empty dict if the baseline did not run."""
    baseline = slices.get(Baseline.name)
    return {"baseline": summary(ratios(mine, baseline, measure))} if baseline else {}


def failures(slices: Sequence[Slice]) -> Result:
    """Return the number of failed cycles and the first error, or an empty dict if no cycle failed."""
    count = sum(done.failed for done in slices)
    causes = [done.cause for done in slices if done.cause]
    notes = [f"the first to fail: {causes[0]}"] if causes else []
    return {"failed": count, "notes": notes, "wrong": True} if count else {}


class Scenario:
    """A group of benchmark cases (rows) that are compared. Rows that cannot run are listed with a reason."""

    fastest = "apart"
    """The CPU pinning that makes the baseline fastest: separate cores ("apart") or one ("together")."""
    drawn = False
    """Whether ``--plot`` includes this scenario's latencies."""
    released_by = ""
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

    def add(self, title: str, make: Callable[[], Row], forced: bool = False) -> None:
        """Create and add a row. An ImportError is noted in the report, or raised if ``forced`` is true."""
        try:
            self.rows.append(make())
        except ImportError as error:
            if forced:
                raise
            self.missing.append({"row": title, "missing": f"not run: {error.__cause__ or error}"})

    def add_redbolt(self, what: str, urls: Sequence[str], wrap: Wrap | None = None) -> None:
        """Add one row per engine for the redbolt lock class named ``what``."""
        for engine in self.setup.engines:

            def one(engine: str = engine) -> Row:
                return Redbolt(what, urls, self.setup.key(), engine)

            def make(one: Callable[[], Row] = one) -> Row:
                return wrap(one) if wrap else one()

            self.add(Redbolt.title(what, engine), make, self.setup.forced)

    def add_peers(self, urls: Sequence[str], many_nodes: bool) -> None:
        """Add a row for each single-server peer library, or with ``many_nodes`` for each Redlock library.

        Missing libraries are installed first.
        """
        for peer in self.setup.peers:
            if peer.many_nodes != many_nodes:
                continue
            try:
                self.rows.append(peer.row(urls, self.setup.key()))
            except Unavailable as error:
                self.leave_out(peer.name, str(error))

    def leave_out(self, peer: str, why: str) -> None:
        """Report a peer library as skipped, or raise `Unavailable` if all peer libraries are required."""
        if self.setup.required:
            self.close()  # this runs during __init__, so the caller has no object to close
            raise Unavailable(f"{peer}: {why}")
        print(f"bench: left out: {peer}: {why}", file=sys.stderr, flush=True)
        self.missing.append({"row": peer, "missing": f"not run: {why}"})

    @property
    def versions(self) -> list[str]:
        """The versions of the peers that run in separate environments."""
        return [row.versions for row in self.rows if isinstance(row, Worker)]

    def outcome(self, step: Callable[[], None]) -> Result:
        """Call `run`, and turn an exception into a result that reports the failure."""
        try:
            return {"id": self.id, **self.run(step)}
        except Exception as error:
            why = f"broken off: {type(error).__name__}: {error}"
            return {
                "id": self.id,
                "title": self.title,
                "rows": [{"row": "all", "missing": why, "targets": [], "wrong": True}],
            }

    def run(self, step: Callable[[], None]) -> Result:
        """Run all rows and return the result."""
        done = interleave(self.rows, self.plan, step)
        self.slices = complete(done)
        results = [self.result(row.name, done, self.slices) for row in self.rows]
        return {"title": self.title, "rows": results + self.missing}

    def result(
        self, name: str, done: Mapping[str, Sequence[Slice]], usable: dict[str, list[Slice]]
    ) -> Result:
        """Return the result of one row, with the number of its failed cycles."""
        unmeasured: Result = {"row": name, "missing": IDLE, "targets": []}
        row = self.judge(name, usable) if name in usable else unmeasured
        return row | failures(done[name])

    def judge(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        """Compute one row's statistics, and check them against its performance targets."""
        raise NotImplementedError

    def close(self) -> None:
        """Close all connections."""
        for row in self.rows:
            row.close()


class _Cycles(Scenario):
    """Compares uncontended acquire and release times with the C baseline and with other libraries."""

    drawn = True
    # Maps each row name to its targets: the maximum time ratio to each baseline, and the minimum speedup over
    # each peer library.
    bounds: Mapping[str, tuple[Mapping[str, float], Mapping[str, float]]]

    def judge(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        mine = slices[name]
        targets = []
        at_most_times, faster = self.bounds.get(name, ({}, {}))
        for other, bound in at_most_times.items():
            if other in slices:
                what = "baseline" if other == Baseline.name else other
                targets.append(at_most(bound, what, median(ratios(mine, slices[other]))))
        for peer, bound in faster.items():
            if peer in slices:
                times = median(ratios(slices[peer], mine))
                targets.append(at_least(bound, f"faster than {peer}", times))
        speeds = {key: summary(ratios(slices[peer], mine)) for peer, key in SPEEDS.items() if peer in slices}
        return {"row": name, **figures(mine), **beside_baseline(mine, slices), **speeds, "targets": targets}


class OneNode(_Cycles):
    """Measures an uncontended Lock on one server."""

    fastest = "together"
    bounds = {  # noqa: RUF012
        "redbolt Lock, native": ({Baseline.name: 1.20}, {RedisPy.title: 3.2}),
        "redbolt Lock, pure": ({}, {RedisPy.title: 1 / 0.85}),
        "redbolt ReentrantLock, native": ({ReentrantBaseline.name: 1.25}, {}),
        "redbolt compat Lock, native": ({}, {RedisPy.title: 3.0}),
    }

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, "one node")
        urls = setup.urls[:1]
        baseline = Baseline(urls, setup.key())
        self.released_by = baseline.released_by
        self.rows += [baseline, ReentrantBaseline(urls, setup.key())]
        for what in ("Lock", "ReentrantLock", "compat Lock"):
            self.add_redbolt(what, urls)
        if setup.required and not HIREDIS_AVAILABLE:
            self.leave_out("redis-py with hiredis", "hiredis is not installed")
        self.rows.append(RedisPy(redis.Redis.from_url(urls[0]), setup.key()))
        self.add_peers(urls, many_nodes=False)


class ManyNodes(_Cycles):
    """Measures an uncontended RedLock across all servers."""

    of_five = {  # noqa: RUF012
        "redbolt RedLock, native": (
            {Baseline.name: 1.10},
            {RedlockPy.title: 6.0, "redlock-ng": 4.5, "node redlock": 2.0},
        ),
        "redbolt RedLock, pure": ({}, {RedlockPy.title: 2.0}),
    }

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, f"{len(setup.urls)} nodes")
        self.bounds = self.of_five if len(setup.urls) == 5 else {}
        self.rows.append(Baseline(setup.urls, setup.key()))
        self.add_redbolt("RedLock", setup.urls)
        try:
            self.rows.append(RedlockPy(setup.urls, setup.key()))
        except ImportError as error:
            self.leave_out(RedlockPy.title, str(error))
        self.add_peers(setup.urls, many_nodes=True)


class OneStopped(Scenario):
    """Compares RedLock with all servers running and with one server paused, a different one in each pass."""

    def __init__(self, setup: Setup, nodes: LocalNodes) -> None:
        super().__init__(setup, f"one of {len(setup.urls)} nodes stopped")
        self.nodes = nodes
        self.settling = replace(self.plan, seconds=self.plan.seconds / 2)
        self.rows.append(Baseline(setup.urls, setup.key()))
        self.add_redbolt("RedLock", setup.urls)
        self.missing.append({"row": RedlockPy.title, "missing": "not run: it hangs for over 8 s"})

    @property
    def steps(self) -> int:
        return len(self.rows) * self.plan.passes * 4

    def run(self, step: Callable[[], None]) -> Result:
        healthy: dict[str, list[Slice]] = {row.name: [] for row in self.rows}
        stopped: dict[str, list[Slice]] = {row.name: [] for row in self.rows}
        settled: dict[str, list[Slice]] = {row.name: [] for row in self.rows}
        worst_ns = dict.fromkeys(stopped, 0)

        def run_pass(number: int, into: dict[str, list[Slice]]) -> None:
            for plan in (self.settling, self.plan):
                for row in order(self.rows, number):
                    with quiet():
                        done = attempt(row, plan.seconds, plan.limit)
                    (into if plan is self.plan else settled)[row.name].append(done)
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

        usable = complete({**healthy, **{f"{name}, stopped": mine for name, mine in stopped.items()}})
        results: list[Result] = []
        for row in self.rows:
            name = row.name
            failed = failures([*healthy[name], *stopped[name], *settled[name]])
            mine = usable.get(f"{name}, stopped", [])
            if not mine or name not in usable:
                results.append({"row": name, "missing": IDLE, "targets": [], **failed})
                continue
            ratio = summary(ratios(mine, usable[name]))
            bounded = isinstance(row, Redbolt) and len(self.setup.urls) == 5
            targets = [at_most(1.15, "healthy", ratio["median"])] if bounded else []
            result = {"row": name, "healthy_p50_us": figures(usable[name])["p50_us"], **figures(mine)}
            result |= {"worst_us": worst_ns[name] / 1e3, "ratio": ratio, "targets": targets}
            results.append(result | failed)
        return {"title": self.title, "rows": results + self.missing}


class ThreadsOnKeys(Scenario):
    """Several threads on one server, each with its own lock."""

    fastest = "free"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, f"{THREADS} threads on {THREADS} keys, one node")
        self.plan = replace(setup.plan, seconds=2 * setup.plan.seconds)
        urls = setup.urls[:1]
        client = redis.Redis.from_url(urls[0])

        def threads(one: Callable[[], Row]) -> Row:
            return Threads([one() for _ in range(THREADS)])

        self.rows.append(threads(lambda: Baseline(urls, setup.key())))
        self.add_redbolt("Lock", urls, threads)
        self.rows.append(threads(lambda: RedisPy(client, setup.key())))

    def judge(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        mine = slices[name]
        row: Result = {"row": name, "rate": median(map(rate, mine)), **figures(mine), "targets": []}
        row |= beside_baseline(mine, slices, rate)
        if name == "redbolt Lock, native" and "baseline" in row:
            row["targets"].append(at_least(0.75, "baseline", row["baseline"]["median"]))
        return row


class Imports(Scenario):
    """Compares the import times of redbolt and redis, alternating between them in fresh interpreters."""

    fastest = ""
    code = "import time; start = time.perf_counter_ns(); import {}; print(time.perf_counter_ns() - start)"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, "import")
        self.times = max(self.plan.passes, 15)

    @property
    def steps(self) -> int:
        return 2 * (self.times + 1)

    def run(self, step: Callable[[], None]) -> Result:
        # Imports use byte code, like an installed package. The first run may write it and is not counted.
        env = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        took_ns: dict[str, list[int]] = {"redis": [], "redbolt": []}
        for number in range(-1, self.times):
            for module in sorted(took_ns, reverse=number % 2 == 0):
                command = [sys.executable, "-c", self.code.format(module)]
                out = subprocess.run(command, check=True, stdout=subprocess.PIPE, timeout=60, env=env).stdout
                if number >= 0:
                    took_ns[module].append(int(out))
                step()
        pairs = zip(took_ns["redbolt"], took_ns["redis"], strict=True)
        ratio = summary([mine / base for mine, base in pairs])
        results: list[Result] = []
        for module, times in took_ns.items():
            figures_ms = {"p50_ms": median(times) / 1e6, "best_ms": min(times) / 1e6}
            results.append({"row": f"import {module}", **figures_ms, "targets": []})
        results[1] |= {"ratio": ratio, "targets": [at_most(1.10, "import redis", ratio["median"])]}
        return {"title": self.title, "rows": results}
