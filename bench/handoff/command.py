"""``python -m bench handoff``: the time from the holder's call of release() until the waiter has the lock.

Two contenders, in two processes or in two threads of one process, hand a lock back and forth. Each sleeps in
its blocking acquire() for at least 3 ms before the other one calls release(); see
`bench.baselines.handoff_board`. The lock is then held for up to 2 ms more, or, if the library polls, for a
random part of its polling interval. The rows run in turn, in short slices. The baselines are C programs: the
waiter blocks in recv until the first node notifies it, by a message or by a list element, and then sends SET
NX to all nodes; see `handoff.c`.

By default, contenders and servers run on one core. A hand-off is a chain of dependent steps, so on several
cores most of the time goes into waking cores, which hides the CPU cost of a library. On one core, work that
the holder does after its release also counts, if it is done before the waiter runs.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from statistics import median
from typing import Any

from bench.baselines.baseline import build
from bench.baselines.handoff_baseline import SOURCE, TOLD_BY
from bench.cycles.scenarios import Result, Scenario, Setup, at_most
from bench.handoff.run import BETWEEN, Pair, Program
from bench.harness.cores import HOW, Cores, can_pin
from bench.harness.environments import Unavailable
from bench.harness.report import Progress, head, json_file, publish
from bench.harness.runner import Plan, Slice, figures, ratios, summary
from bench.peers import CONTENDING, Contending
from redbolt.local import LocalNodes

__all__ = ["BASELINE", "Handoff", "main"]

FULL = Plan(passes=10, seconds=2.5, limit=100)
QUICK = Plan(passes=3, seconds=1.5, limit=50)
BASELINE = TOLD_BY["message"]

BOUNDS = {("processes", 1): 2.5, ("processes", 5): 1.15}
"""The native engine's maximum latency ratio to the C baseline, by contender type and server count."""
NOTE = """\
Of each hand-off: from just before release() is called until acquire() has returned to the other contender.
x baseline: times "pub/sub + SET" between the same two, on the same nodes.
A row that polls has fewer samples."""


def arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench handoff",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--nodes", choices=("1", "5", "both"), default="both", help="number of servers; default: both")
    add(
        "--between",
        choices=(*BETWEEN, "both"),
        default="both",
        help="run the two contenders as processes or as threads; default: both",
    )
    add("--engine", choices=("native", "pure", "both"), default="both", help="engine to use; default: both")
    add(
        "--passes",
        type=int,
        metavar="N",
        help=f"how many times each row is measured; default: {FULL.passes}; quick: {QUICK.passes}",
    )
    add(
        "--samples",
        type=int,
        metavar="N",
        help=f"hand-offs per measurement slice; default: {FULL.limit}; quick: {QUICK.limit}",
    )
    add(
        "--seconds",
        type=float,
        metavar="S",
        help=f"maximum seconds per measurement slice; default: {FULL.seconds}; quick: {QUICK.seconds}",
    )
    add("--quick", action="store_true", help="run fewer and shorter measurements")
    add(
        "--peers",
        action="store_true",
        help="also measure more libraries (between processes), installed in build/peers on first use; "
        "an unavailable library is an error, or is skipped with --quick",
    )
    add(
        "--pin",
        choices=HOW[1:],
        help="CPU pinning: servers and contenders on separate cores (apart), all on one core (together), "
        "or none (free); default: together, where supported",
    )
    add(
        "--json",
        type=json_file,
        metavar="FILE",
        help="write all results as JSON; with -, JSON goes to stdout and the table to stderr",
    )
    add("--targets", action="store_true", help="also show redbolt's performance targets, and tail latencies")
    args = parser.parse_args(argv)
    if any(value is not None and not 0 < value < 1e6 for value in (args.passes, args.samples, args.seconds)):
        parser.error("--passes, --samples and --seconds must be above 0 and below 1,000,000")
    return args


def plan(args: argparse.Namespace) -> Plan:
    base = QUICK if args.quick else FULL
    return Plan(args.passes or base.passes, args.seconds or base.seconds, args.samples or base.limit)


class Handoff(Scenario):
    """Hand-offs between two processes or two threads."""

    def __init__(self, setup: Setup, between: str, peers: Sequence[Contending] = ()) -> None:
        count = len(setup.urls)
        nodes = "1 node" if count == 1 else f"{count} nodes"
        super().__init__(setup, f"hand-off between {between}, {nodes}")
        self.between = between
        self.bounds: dict[str, float] = {}
        lock = "Lock" if count == 1 else "RedLock"
        try:
            for told_by, title in TOLD_BY.items():
                self.pair(title, Program("baseline", {"told_by": told_by}))
            for engine in setup.engines:
                self.pair(f"redbolt {lock}, {engine}", Program("redbolt", {"engine": engine}), setup.forced)
            if (between, count) in BOUNDS:
                self.bounds[f"redbolt {lock}, native"] = BOUNDS[between, count]
            if count == 1:
                self.pair("redis-py Lock", Program("redis-py", polls=0.1))
            else:
                self.pair("redlock-py", Program("redlock-py", polls=0.2))
            for peer in peers:
                if between == "processes" and peer.many_nodes == (count > 1):
                    self.peer(peer)
        except BaseException:
            self.close()  # __init__ failed, so the caller has no object to close
            raise

    def pair(self, title: str, program: Program, forced: bool = False) -> None:
        """Add a row in which two contenders run ``program``."""
        self.add(title, lambda: Pair(title, program, self.between, self.setup.urls, self.setup.key()), forced)

    def peer(self, peer: Contending) -> None:
        """Add a row for a peer library, installing the library in its own environment if needed."""
        try:
            started = peer.program("handoff_worker")
            self.pair(peer.name, Program(peer.library, {}, peer.polls, peer.packages, started))
        except Unavailable as error:
            self.leave_out(peer.name, str(error))

    @property
    def versions(self) -> list[str]:
        return [row.versions for row in self.rows if isinstance(row, Pair) and row.versions]

    def judge(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        mine = slices[name]
        measured = figures(mine)
        row: Result = {"row": name, "samples": measured.pop("cycles"), **measured, "targets": []}
        if BASELINE in slices:
            ratio = row["baseline"] = summary(ratios(mine, slices[BASELINE]))
            if name in self.bounds:
                row["targets"].append(at_most(self.bounds[name], BASELINE, median(ratio["per_pass"])))
        return row


def measure(args: argparse.Namespace, argv: Sequence[str]) -> int:
    """Run all scenarios and print the report."""
    counts = (1, 5) if args.nodes == "both" else (int(args.nodes),)
    betweens: Iterable[str] = BETWEEN if args.between == "both" else (args.between,)
    engines = ("native", "pure") if args.engine == "both" else (args.engine,)
    build(source=SOURCE)
    with ExitStack() as stack:
        nodes = stack.enter_context(LocalNodes(max(counts)))
        urls = [node.url for node in nodes]
        pin = args.pin or ("together" if can_pin() else "free")
        if can_pin():
            stack.enter_context(closing(Cores(urls))).pin(pin)
        every = Setup(urls, engines, plan(args), args.engine != "both", required=not args.quick)
        # The copies share one key counter, so every row gets a different key.
        setups = [replace(every, urls=urls[:count]) for count in counts]
        peers = CONTENDING if args.peers else ()
        scenarios = [
            stack.enter_context(closing(Handoff(setup, between, peers)))
            for setup in setups
            for between in betweens
        ]
        versions = dict.fromkeys(version for scenario in scenarios for version in scenario.versions)
        top = head(urls, f"{len(urls)} by TCP", "each as it does", ["handoff", *argv], [*versions])
        progress = Progress(sum(scenario.steps for scenario in scenarios))
        results: list[dict[str, Any]] = []
        for scenario in scenarios:
            scenario.title += " (cores as they come)" if pin == "free" else f" (pinned {pin})"
            progress.begin(scenario.title)
            results.append(scenario.outcome(progress.step))
        progress.end()

    publish(top, results, args.json, NOTE, targets=args.targets)
    return int(any(row.get("wrong") for result in results for row in result["rows"]))


def main(argv: Sequence[str]) -> int:
    args = arguments(argv)
    try:
        return measure(args, argv)
    except Unavailable as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
