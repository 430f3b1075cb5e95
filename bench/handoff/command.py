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

from bench.arguments import PINNING_MODES, json_file
from bench.baselines.baseline import build
from bench.baselines.handoff_baseline import NOTIFICATION_METHODS, SOURCE
from bench.cycles.scenarios import Result, Scenario, Setup, at_most
from bench.handoff.contender_pair import CONTENDERS_BY_MODE, ContenderPair, WorkerProgram
from bench.harness.cpu_pinning import CpuPinning, can_pin
from bench.harness.environments import Unavailable
from bench.harness.report import Progress, publish, report_header
from bench.harness.runner import Plan, Slice, latency_percentiles, ratios, summary
from bench.peers import CONTENTION_PEERS, ContentionPeer
from redbolt.local import LocalNodes

__all__ = ["BASELINE", "Handoff", "main"]

FULL_PLAN = Plan(passes=10, seconds=2.5, limit=100)
QUICK_PLAN = Plan(passes=3, seconds=1.5, limit=50)
BASELINE = NOTIFICATION_METHODS["message"]

MAX_BASELINE_RATIOS = {("processes", 1): 2.5, ("processes", 5): 1.15}
"""The native engine's maximum latency ratio to the C baseline, by contender type and server count."""
NOTE = """\
Of each hand-off: from just before release() is called until acquire() has returned to the other contender.
x baseline: times "pub/sub + SET" between the same two, on the same nodes.
A row that polls has fewer samples."""


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench handoff",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--nodes", choices=("1", "5", "both"), default="both", help="number of servers; default: both")
    add(
        "--between",
        choices=(*CONTENDERS_BY_MODE, "both"),
        default="both",
        help="run the two contenders as processes or as threads; default: both",
    )
    add("--engine", choices=("native", "pure", "both"), default="both", help="engine to use; default: both")
    add(
        "--passes",
        type=int,
        metavar="N",
        help=f"how many times each row is measured; default: {FULL_PLAN.passes}; quick: {QUICK_PLAN.passes}",
    )
    add(
        "--samples",
        type=int,
        metavar="N",
        help=f"hand-offs per measurement slice; default: {FULL_PLAN.limit}; quick: {QUICK_PLAN.limit}",
    )
    add(
        "--seconds",
        type=float,
        metavar="S",
        help=f"maximum seconds per measurement slice; default: {FULL_PLAN.seconds};"
        f" quick: {QUICK_PLAN.seconds}",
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
        choices=PINNING_MODES[1:],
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
    base = QUICK_PLAN if args.quick else FULL_PLAN
    return Plan(args.passes or base.passes, args.seconds or base.seconds, args.samples or base.limit)


class Handoff(Scenario):
    """Hand-offs between two processes or two threads."""

    def __init__(self, setup: Setup, between: str, peers: Sequence[ContentionPeer] = ()) -> None:
        count = len(setup.urls)
        nodes = "1 node" if count == 1 else f"{count} nodes"
        super().__init__(setup, f"hand-off between {between}, {nodes}")
        self.between = between
        self.bounds: dict[str, float] = {}
        lock = "Lock" if count == 1 else "RedLock"
        try:
            for notify_method, title in NOTIFICATION_METHODS.items():
                self.add_pair(title, WorkerProgram("baseline", {"notify_method": notify_method}))
            for engine in setup.engines:
                self.add_pair(
                    f"redbolt {lock}, {engine}",
                    WorkerProgram("redbolt", {"engine": engine}),
                    setup.is_engine_forced,
                )
            if (between, count) in MAX_BASELINE_RATIOS:
                self.bounds[f"redbolt {lock}, native"] = MAX_BASELINE_RATIOS[between, count]
            if count == 1:
                self.add_pair("redis-py Lock", WorkerProgram("redis-py", poll_interval=0.1))
            else:
                self.add_pair("redlock-py", WorkerProgram("redlock-py", poll_interval=0.2))
            for peer in peers:
                if between == "processes" and peer.is_multi_node == (count > 1):
                    self.add_peer(peer)
        except BaseException:
            self.close()  # __init__ failed, so the caller has no object to close
            raise

    def add_pair(self, title: str, program: WorkerProgram, is_engine_forced: bool = False) -> None:
        """Add a row in which two contenders run ``program``."""
        self.add(
            title,
            lambda: ContenderPair(title, program, self.between, self.setup.urls, self.setup.key()),
            is_engine_forced,
        )

    def add_peer(self, peer: ContentionPeer) -> None:
        """Add a row for a peer library, installing the library in its own environment if needed."""
        try:
            command_and_env = peer.program("handoff_worker")
            self.add_pair(
                peer.name, WorkerProgram(peer.library, {}, peer.poll_interval, peer.packages, command_and_env)
            )
        except Unavailable as error:
            self.skip_peer(peer.name, str(error))

    @property
    def versions(self) -> list[str]:
        return [row.versions for row in self.rows if isinstance(row, ContenderPair) and row.versions]

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row_slices = slices[name]
        measured = latency_percentiles(row_slices)
        row: Result = {"row": name, "samples": measured.pop("cycles"), **measured, "targets": []}
        if BASELINE in slices:
            ratio = row["baseline"] = summary(ratios(row_slices, slices[BASELINE]))
            if name in self.bounds:
                row["targets"].append(at_most(self.bounds[name], BASELINE, median(ratio["per_pass"])))
        return row


def measure(args: argparse.Namespace, argv: Sequence[str]) -> int:
    """Run all scenarios and print the report."""
    counts = (1, 5) if args.nodes == "both" else (int(args.nodes),)
    modes: Iterable[str] = CONTENDERS_BY_MODE if args.between == "both" else (args.between,)
    engines = ("native", "pure") if args.engine == "both" else (args.engine,)
    build(source=SOURCE)
    with ExitStack() as stack:
        nodes = stack.enter_context(LocalNodes(max(counts)))
        urls = [node.url for node in nodes]
        pin = args.pin or ("together" if can_pin() else "free")
        if can_pin():
            stack.enter_context(closing(CpuPinning(urls))).pin(pin)
        base_setup = Setup(urls, engines, plan(args), args.engine != "both", requires_peers=not args.quick)
        # The copies share one key counter, so every row gets a different key.
        setups = [replace(base_setup, urls=urls[:count]) for count in counts]
        peers = CONTENTION_PEERS if args.peers else ()
        scenarios = [
            stack.enter_context(closing(Handoff(setup, between, peers)))
            for setup in setups
            for between in modes
        ]
        versions = dict.fromkeys(version for scenario in scenarios for version in scenario.versions)
        header = report_header(
            urls, f"{len(urls)} by TCP", "each as it does", ["handoff", *argv], [*versions]
        )
        progress = Progress(sum(scenario.steps for scenario in scenarios))
        results: list[dict[str, Any]] = []
        for scenario in scenarios:
            scenario.title += " (cores as they come)" if pin == "free" else f" (pinned {pin})"
            progress.begin(scenario.title)
            results.append(scenario.run_catching_errors(progress.step))
        progress.end()

    publish(header, results, args.json, NOTE, targets=args.targets)
    return int(any(row.get("wrong") for result in results for row in result["rows"]))


def main(argv: Sequence[str]) -> int:
    args = parse_arguments(argv)
    try:
        return measure(args, argv)
    except Unavailable as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
