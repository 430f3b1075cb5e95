"""``python -m bench renew``: the cost of renewing leases.

`leases`: a process holds many locks on 5 nodes. Each lease is renewed every third of its length. When all
locks are acquired, the process only waits, for at least one and a half lease lengths, so the CPU time of that
period is the cost of the renewals. They need one thread, and one connection to each node, for any number of
leases.

`cycle`: acquire and release of an uncontended lock, with a renewed lease and with a fixed lease. The rows run
in turn, in short slices.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from statistics import median
from typing import Any

import redbolt
from bench.arguments import PINNING_MODES, json_file
from bench.cycles.scenarios import Result, Scenario, Setup, at_most
from bench.harness.cpu_pinning import CpuPinning, can_pin
from bench.harness.environments import Unavailable
from bench.harness.report import Progress, publish, report_header
from bench.harness.runner import Plan, Slice, cycles, latency_percentiles, ratios, summary
from bench.peers import CONTENTION_PEERS
from bench.renew.leases import DEFAULT_WORKLOAD, Leases, Workload
from redbolt.local import LocalNodes

__all__ = ["CycleRow", "RenewalOverhead", "main"]

NODES = 5
QUICK_WORKLOAD = Workload(2_000, 6, 12)
FULL_PLAN, QUICK_PLAN = Plan(passes=30, seconds=0.25), Plan(passes=12, seconds=0.17)
MIN_HOLD_TO_LEASE_RATIO = 1.5
"""The minimum hold time, as a multiple of the lease duration."""

LEASE = 30
"""The default lease length of a lock, in seconds."""
MAX_RENEWED_RATIO = 1.1
"""The highest allowed acquire and release time with a renewed lease, relative to a fixed lease."""

NOTE = """\
CPU: of the process that holds the leases, all its threads, in per cent of one core; "nodes CPU %": of all
servers. "least": how often the lease was renewed that was renewed the least. Sockets and threads: when all
were acquired, and at the end; the connections to renew by are opened with the first renewal. The leases are
held once; what they must reach is decided by the native engine."""


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench renew",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add(
        "what",
        nargs="?",
        choices=("leases", "cycle", "both"),
        default="both",
        help="benchmark to run; default: both",
    )
    add(
        "--leases",
        type=int,
        metavar="N",
        help=f"leases to hold; default: {DEFAULT_WORKLOAD.leases:,}; quick: {QUICK_WORKLOAD.leases:,}",
    )
    add(
        "--lease",
        type=float,
        metavar="S",
        help=f"lease duration; default: {DEFAULT_WORKLOAD.lease_s:g}; quick: {QUICK_WORKLOAD.lease_s:g}",
    )
    add(
        "--seconds",
        type=float,
        metavar="S",
        help=f"seconds to hold the leases; default: {DEFAULT_WORKLOAD.seconds:g};"
        f" quick: {QUICK_WORKLOAD.seconds:g}",
    )
    add("--engine", choices=("native", "pure", "both"), default="both", help="engine to use; default: both")
    add(
        "--passes",
        type=int,
        metavar="N",
        help=f"passes of the cycle benchmark; default: {FULL_PLAN.passes}; quick: {QUICK_PLAN.passes}",
    )
    add(
        "--slice",
        type=float,
        metavar="S",
        help=f"seconds per measurement slice; default: {FULL_PLAN.seconds}; quick: {QUICK_PLAN.seconds}",
    )
    add(
        "--quick",
        action="store_true",
        help="run in one minute, with fewer and shorter leases at the same renewal rate",
    )
    add(
        "--peers",
        action="store_true",
        help="also measure a library with a thread per lock, installed in build/peers on first use; "
        "if unavailable, it is an error, or is skipped with --quick",
    )
    add(
        "--pin",
        choices=PINNING_MODES,
        help="CPU pinning for lock cycles: servers on separate cores (apart), all on one core (together), "
        "none (free), or chosen per scenario (best); default: best, where supported",
    )
    add(
        "--json",
        type=json_file,
        metavar="FILE",
        help="write all results as JSON; with -, JSON goes to stdout and the table to stderr",
    )
    add("--targets", action="store_true", help="also show redbolt's performance targets, and tail latencies")
    args = parser.parse_args(argv)
    values = (args.leases, args.lease, args.seconds, args.passes, args.slice)
    if any(value is not None and not 0 < value < 1e6 for value in values):
        parser.error("--leases, --lease, --seconds, --passes and --slice must be above 0 and below 1,000,000")
    load = workload(args)
    if load.seconds < MIN_HOLD_TO_LEASE_RATIO * load.lease_s:
        parser.error(
            f"--seconds must be at least {MIN_HOLD_TO_LEASE_RATIO:g} times --lease:"
            f" {MIN_HOLD_TO_LEASE_RATIO * load.lease_s:g}"
        )
    return args


def workload(args: argparse.Namespace) -> Workload:
    base = QUICK_WORKLOAD if args.quick else DEFAULT_WORKLOAD
    return Workload(args.leases or base.leases, args.lease or base.lease_s, args.seconds or base.seconds)


def plan(args: argparse.Namespace) -> Plan:
    base = QUICK_PLAN if args.quick else FULL_PLAN
    return Plan(args.passes or base.passes, args.slice or base.seconds)


class CycleRow:
    """A row that acquires and releases one lock, with a renewed lease (the default) or a fixed lease.

    Raises:
        ImportError: the engine is missing.
        RuntimeError: the lease is not of the expected kind.
    """

    def __init__(self, urls: Sequence[str], key: str, engine: str, renewed: bool) -> None:
        lock_type = "Lock" if len(urls) == 1 else "RedLock"
        self.name = self.title(lock_type, engine, renewed)
        make: Any = getattr(redbolt, lock_type)
        length = {} if renewed else {"timeout": LEASE}
        self._lock = make(urls[0] if len(urls) == 1 else urls, key, engine=engine, **length)
        with self._lock:
            if (self._lock.lease.renewal is not None) != renewed:
                raise RuntimeError(f"{self.name}: the lease is {'not ' if renewed else ''}renewed")

    @staticmethod
    def title(lock_type: str, engine: str, renewed: bool) -> str:
        return f"redbolt {lock_type}, {engine}, {'renewed' if renewed else 'fixed'}"

    def run(self, seconds: float, limit: int) -> Slice:
        return cycles(self._lock, seconds, limit)

    def close(self) -> None:
        pass


class RenewalOverhead(Scenario):
    """Compares the cycle with a renewed lease and with a fixed one, for each engine."""

    def __init__(self, setup: Setup) -> None:
        count = len(setup.urls)
        super().__init__(setup, f"cycle of a renewed lease, {'1 node' if count == 1 else f'{count} nodes'}")
        self.best_cpu_pinning = "together" if count == 1 else "apart"
        lock_type = "Lock" if count == 1 else "RedLock"
        self.fixed: dict[str, str] = {}
        """Maps each renewed-lease row to the matching fixed-lease row."""
        for engine in setup.engines:
            fixed, renewed = (CycleRow.title(lock_type, engine, renewed) for renewed in (False, True))
            self.fixed[renewed] = fixed
            for renews in (False, True):
                self.add_cycle_row(CycleRow.title(lock_type, engine, renews), engine, renews)

    def add_cycle_row(self, title: str, engine: str, renewed: bool) -> None:
        """Add a row for this engine, with a renewed or a fixed lease."""
        setup = self.setup
        self.add(title, lambda: CycleRow(setup.urls, setup.key(), engine, renewed), setup.is_engine_forced)

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row_slices = slices[name]
        row: Result = {"row": name, **latency_percentiles(row_slices), "targets": []}
        if self.fixed.get(name) in slices:
            ratio = row["ratio"] = summary(ratios(row_slices, slices[self.fixed[name]]))
            row["targets"].append(at_most(MAX_RENEWED_RATIO, "fixed", median(ratio["per_pass"])))
        return row


def select_scenarios(args: argparse.Namespace, setup: Setup, nodes: LocalNodes) -> Iterator[Scenario]:
    """Yield the requested scenarios."""
    if args.what != "cycle":
        yield Leases(setup, [*nodes], workload(args), CONTENTION_PEERS if args.peers else ())
    if args.what != "leases":
        yield RenewalOverhead(replace(setup, urls=setup.urls[:1]))
        yield RenewalOverhead(setup)


def measure(args: argparse.Namespace, argv: Sequence[str]) -> int:
    """Run all scenarios and print the report."""
    engines = ("native", "pure") if args.engine == "both" else (args.engine,)
    with ExitStack() as stack:
        nodes = stack.enter_context(LocalNodes(NODES))
        urls = [node.url for node in nodes]
        stack.callback(redbolt.close)
        pin = args.pin or ("best" if can_pin() else None)
        cores = stack.enter_context(closing(CpuPinning(urls))) if pin else None
        setup = Setup(urls, engines, plan(args), args.engine != "both", requires_peers=not args.quick)
        scenarios = [stack.enter_context(closing(each)) for each in select_scenarios(args, setup, nodes)]
        versions = dict.fromkeys(version for scenario in scenarios for version in scenario.versions)
        header = report_header(urls, f"{len(urls)} by TCP", "each as it does", ["renew", *argv], [*versions])
        progress = Progress(sum(scenario.steps for scenario in scenarios))
        results: list[dict[str, Any]] = []
        for scenario in scenarios:
            remarks = ["the quick form"] if args.quick else []
            if cores and pin:
                how = scenario.best_cpu_pinning if pin == "best" or isinstance(scenario, Leases) else pin
                cores.pin(how)
                remarks.append("cores as they come" if how == "free" else f"pinned {how}")
            scenario.title += f" ({', '.join(remarks)})" if remarks else ""
            progress.begin(scenario.title)
            results.append(scenario.run_catching_errors(progress.step))
        progress.end()

    publish(header, results, args.json, NOTE, targets=args.targets)
    return int(any(has_failed(row) for result in results for row in result["rows"]))


def has_failed(row: Result) -> bool:
    """Return whether a row failed, or is a native-engine row that lost leases."""
    return bool(row.get("broke") or row.get("wrong")) or (
        row.get("lost", 0) > 0 and row.get("informs") is False
    )


def main(argv: Sequence[str]) -> int:
    args = parse_arguments(argv)
    try:
        return measure(args, argv)
    except Unavailable as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
