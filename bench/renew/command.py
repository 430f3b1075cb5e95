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
from bench.cycles.scenarios import Result, Scenario, Setup, at_most
from bench.harness.cores import HOW, Cores, can_pin
from bench.harness.environments import Unavailable
from bench.harness.report import Progress, head, json_file, publish
from bench.harness.runner import Plan, Slice, cycles, figures, ratios, summary
from bench.peers import CONTENDING
from bench.renew.leases import NORM, Leases, Size
from redbolt.local import LocalNodes

__all__ = ["Cycle", "RenewedOrFixed", "main"]

NODES = 5
QUICK = Size(2_000, 6, 12)
FULL_PLAN, QUICK_PLAN = Plan(passes=30, seconds=0.25), Plan(passes=12, seconds=0.17)
LEAST = 1.5
"""The minimum hold time, as a multiple of the lease duration."""

LEASE = 30
"""The default lease length of a lock, in seconds."""
BOUND = 1.1
"""The highest allowed acquire and release time with a renewed lease, relative to a fixed lease."""

NOTE = """\
CPU: of the process that holds the leases, all its threads, in per cent of one core; "nodes CPU %": of all
servers. "least": how often the lease was renewed that was renewed the least. Sockets and threads: when all
were acquired, and at the end; the connections to renew by are opened with the first renewal. The leases are
held once; what they must reach is decided by the native engine."""


def arguments(argv: Sequence[str]) -> argparse.Namespace:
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
        help=f"leases to hold; default: {NORM.leases:,}; quick: {QUICK.leases:,}",
    )
    add(
        "--lease",
        type=float,
        metavar="S",
        help=f"lease duration; default: {NORM.lease_s:g}; quick: {QUICK.lease_s:g}",
    )
    add(
        "--seconds",
        type=float,
        metavar="S",
        help=f"seconds to hold the leases; default: {NORM.seconds:g}; quick: {QUICK.seconds:g}",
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
        choices=HOW,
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
    told = (args.leases, args.lease, args.seconds, args.passes, args.slice)
    if any(value is not None and not 0 < value < 1e6 for value in told):
        parser.error("--leases, --lease, --seconds, --passes and --slice must be above 0 and below 1,000,000")
    asked = size(args)
    if asked.seconds < LEAST * asked.lease_s:
        parser.error(f"--seconds must be at least {LEAST:g} times --lease: {LEAST * asked.lease_s:g}")
    return args


def size(args: argparse.Namespace) -> Size:
    base = QUICK if args.quick else NORM
    return Size(args.leases or base.leases, args.lease or base.lease_s, args.seconds or base.seconds)


def plan(args: argparse.Namespace) -> Plan:
    base = QUICK_PLAN if args.quick else FULL_PLAN
    return Plan(args.passes or base.passes, args.slice or base.seconds)


class Cycle:
    """A row that acquires and releases one lock, with a renewed lease (the default) or a fixed lease.

    Raises:
        ImportError: the engine is missing.
        RuntimeError: the lease is not of the expected kind.
    """

    def __init__(self, urls: Sequence[str], key: str, engine: str, renewed: bool) -> None:
        what = "Lock" if len(urls) == 1 else "RedLock"
        self.name = self.title(what, engine, renewed)
        make: Any = getattr(redbolt, what)
        length = {} if renewed else {"timeout": LEASE}
        self._lock = make(urls[0] if len(urls) == 1 else urls, key, engine=engine, **length)
        with self._lock:
            if (self._lock.lease.renewal is not None) != renewed:
                raise RuntimeError(f"{self.name}: the lease is {'not ' if renewed else ''}renewed")

    @staticmethod
    def title(what: str, engine: str, renewed: bool) -> str:
        return f"redbolt {what}, {engine}, {'renewed' if renewed else 'fixed'}"

    def run(self, seconds: float, limit: int) -> Slice:
        return cycles(self._lock, seconds, limit)

    def close(self) -> None:
        pass


class RenewedOrFixed(Scenario):
    """Compares the cycle with a renewed lease and with a fixed one, for each engine."""

    def __init__(self, setup: Setup) -> None:
        count = len(setup.urls)
        super().__init__(setup, f"cycle of a renewed lease, {'1 node' if count == 1 else f'{count} nodes'}")
        self.fastest = "together" if count == 1 else "apart"
        what = "Lock" if count == 1 else "RedLock"
        self.fixed: dict[str, str] = {}
        """Maps each renewed-lease row to the matching fixed-lease row."""
        for engine in setup.engines:
            fixed, renewed = (Cycle.title(what, engine, renewed) for renewed in (False, True))
            self.fixed[renewed] = fixed
            for renews in (False, True):
                self.cycle(Cycle.title(what, engine, renews), engine, renews)

    def cycle(self, title: str, engine: str, renewed: bool) -> None:
        """Add a row for this engine, with a renewed or a fixed lease."""
        setup = self.setup
        self.add(title, lambda: Cycle(setup.urls, setup.key(), engine, renewed), setup.forced)

    def judge(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        mine = slices[name]
        row: Result = {"row": name, **figures(mine), "targets": []}
        if self.fixed.get(name) in slices:
            ratio = row["ratio"] = summary(ratios(mine, slices[self.fixed[name]]))
            row["targets"].append(at_most(BOUND, "fixed", median(ratio["per_pass"])))
        return row


def choose(args: argparse.Namespace, setup: Setup, nodes: LocalNodes) -> Iterator[Scenario]:
    """Yield the requested scenarios."""
    if args.what != "cycle":
        yield Leases(setup, [*nodes], size(args), CONTENDING if args.peers else ())
    if args.what != "leases":
        yield RenewedOrFixed(replace(setup, urls=setup.urls[:1]))
        yield RenewedOrFixed(setup)


def measure(args: argparse.Namespace, argv: Sequence[str]) -> int:
    """Run all scenarios and print the report."""
    engines = ("native", "pure") if args.engine == "both" else (args.engine,)
    with ExitStack() as stack:
        nodes = stack.enter_context(LocalNodes(NODES))
        urls = [node.url for node in nodes]
        stack.callback(redbolt.close)
        pin = args.pin or ("best" if can_pin() else None)
        cores = stack.enter_context(closing(Cores(urls))) if pin else None
        setup = Setup(urls, engines, plan(args), args.engine != "both", required=not args.quick)
        scenarios = [stack.enter_context(closing(each)) for each in choose(args, setup, nodes)]
        versions = dict.fromkeys(version for scenario in scenarios for version in scenario.versions)
        top = head(urls, f"{len(urls)} by TCP", "each as it does", ["renew", *argv], [*versions])
        progress = Progress(sum(scenario.steps for scenario in scenarios))
        results: list[dict[str, Any]] = []
        for scenario in scenarios:
            told = ["the quick form"] if args.quick else []
            if cores and pin:
                how = scenario.fastest if pin == "best" or isinstance(scenario, Leases) else pin
                cores.pin(how)
                told.append("cores as they come" if how == "free" else f"pinned {how}")
            scenario.title += f" ({', '.join(told)})" if told else ""
            progress.begin(scenario.title)
            results.append(scenario.outcome(progress.step))
        progress.end()

    publish(top, results, args.json, NOTE, targets=args.targets)
    return int(any(is_wrong(row) for result in results for row in result["rows"]))


def is_wrong(row: Result) -> bool:
    """Return whether a row failed, or is a native-engine row that lost leases."""
    return bool(row.get("broke") or row.get("wrong")) or (
        row.get("lost", 0) > 0 and row.get("informs") is False
    )


def main(argv: Sequence[str]) -> int:
    args = arguments(argv)
    try:
        return measure(args, argv)
    except Unavailable as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
