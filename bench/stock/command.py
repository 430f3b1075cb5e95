"""``python -m bench stock``: many contenders decrement one stock counter under a lock, as fast as they can.

The work is fixed: all contenders sell from the same stock until it is empty. A library that polls looks fast
while the same contender wins every time, so the report shows how evenly the contenders were served, next to
the rate. With --even a contender stops when it has sold its share, so that each contender must get the lock.
Each contender counts its own sales; if their sum exceeds the decrease of the stock, the difference was
oversold.

In most rows a contender holds the lock while it reads and writes the stock with redis-py. In the rows named
"transactions" it uses redbolt's transactions, and all threads or tasks of a process share one lock object.
``python -m bench sales`` compares both forms of transactions with a Lua script.

Just before and after each run, C code acquires and releases an uncontended lock in a loop. "x C baseline" is
a row's rate divided by the rate of that loop. With one server, a second table shows the uncontended latency
of a transaction, of an acquire and release, and of a block with redis-py calls.

With --stop, one server is stopped when half of the work is done: the server that redbolt asks first while a
lock is contended. The stock is on another server.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from itertools import product
from subprocess import CalledProcessError

from bench.baselines.baseline import Baseline
from bench.harness import environments
from bench.harness.environments import Unavailable
from bench.harness.report import RANGE_FORMAT, Progress, report_header, table
from bench.peers import CONTENTION_PEERS
from bench.stock import uncontended as stock_uncontended
from bench.stock.run import RowSpec, RunConfig, measure
from redbolt import Node
from redbolt.local import LocalNodes

__all__ = ["main"]

UNITS, PASSES = 2000, 5
QUICK_UNITS, QUICK_PASSES = 500, 1
CALLER_OPTIONS = {"threads": {}, "tasks": {"loop": "asyncio"}}

# Each column is a tuple of its heading, its result key and its format string.
COLUMNS = (
    ("deductions/s", "deductions", "{:,.0f}"),
    ("x alone", "alone", RANGE_FORMAT),
    ("x C baseline", "baseline", RANGE_FORMAT),
    ("starved", "starved", "{:,}"),
    ("median", "median", "{:,g}"),
    ("max", "max", "{:,}"),
    ("max/median", "uneven", "{:.2f}"),
    ("at half-way", "uneven_half", "{:.2f}"),
    ("time max/median", "uneven_times", "{:.2f}"),
    ("p99 wait ms", "wait_p99_ms", "{:,.1f}"),
    ("processes min/max", "process_share", "{:.2f}"),
    ("tries/grant", "tries", "{:.2f}"),
    ("longest gap ms", "gap_ms", "{:,.1f}"),
    ("gave up", "gave_up", "{:,}"),
    ("oversold", "oversold", "{:,}"),
    ("acquire and release us", "cycle_us", "{:.1f}"),
    ("transaction us", "transaction_us", "{:.1f}"),
    ("x acquire and release", "times_cycle", RANGE_FORMAT),
    ("block with redis-py us", "section_us", "{:.1f}"),
)
LEGEND = """\
Over the passes: deductions/s, x alone, x C baseline, median, max/median, "at half-way" (max/median when half
of the work was done) and time max/median (of the times at which the contenders had sold their shares) are
medians; starved, max, p99 wait, processes min/max (sales per contender) and the longest gap between two sales
are of the worst pass; gave up and oversold are sums. "inf": most contenders had nothing.
tries/grant: of the waiters by the network. C baseline: uncontended lock cycles per second."""
TARGETS_NOTE = "Targets: judged by the medians; starved by the worst pass."


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench stock", description=__doc__)
    add = parser.add_argument
    add("--contenders", type=int, default=100, metavar="N", help="total threads or tasks; default: 100")
    add("--processes", type=int, default=1, metavar="P", help="worker processes; default: 1")
    add("--work", type=int, metavar="M", help=f"total units to sell; default: {UNITS}; quick: {QUICK_UNITS}")
    add("--nodes", type=int, choices=(1, 5), default=1, help="1 server (Lock) or 5 (RedLock); default: 1")
    add("--passes", type=int, metavar="K", help=f"runs of each row; default: {PASSES}; quick: {QUICK_PASSES}")
    add("--limit", type=float, default=120.0, metavar="S", help="timeout for each run; default: 120")
    add("--even", action="store_true", help="stop each contender once it has sold an equal share")
    add("--stop", action="store_true", help="stop one of 5 servers halfway; skips rows that would block")
    add(
        "--peers",
        action="store_true",
        help="also measure more libraries, installed in build/peers on first use; "
        "an unavailable library is an error, or is skipped with --quick",
    )
    add("--quick", action="store_true", help="fewer deductions, in one pass")
    add("--targets", action="store_true", help="also show redbolt's performance targets")
    args = parser.parse_args(argv)
    args.work = (QUICK_UNITS if args.quick else UNITS) if args.work is None else args.work
    args.passes = (QUICK_PASSES if args.quick else PASSES) if args.passes is None else args.passes
    if min(args.contenders, args.processes, args.work, args.passes) < 1 or not 0 < args.limit < 1e6:
        parser.error(
            "--contenders, --processes, --work, --passes and --limit must be above 0, "
            "and --limit must be below 1,000,000"
        )
    if args.processes > args.contenders:
        parser.error("there are more --processes than --contenders")
    if args.stop and args.nodes != 5:
        parser.error("--stop is for --nodes 5 only: add --nodes 5, or omit --stop")
    if args.stop and args.peers:
        parser.error("--stop cannot be combined with --peers: those libraries hang on a stopped server")
    return args


def row_specs(nodes: int, stop: bool) -> Iterator[RowSpec]:
    """Yield the rows for this server count. With ``stop``, skip libraries that hang on a stopped server."""
    lock = "redbolt Lock" if nodes == 1 else "redbolt RedLock"
    yield RowSpec(f"{lock}, one thread alone", "redbolt", alone=True)
    yield RowSpec(f"{lock}, native, fixed lease", "redbolt", {"engine": "native"})
    yield RowSpec(f"{lock}, native, renewed lease", "redbolt", {"engine": "native", "renewed": True})
    yield RowSpec(f"{lock}, native, no local queue", "redbolt", {"engine": "native", "local_queue": False})
    yield RowSpec(f"{lock}, pure, fixed lease", "redbolt", {"engine": "pure"})
    if nodes == 1:
        for engine, (kind, loop) in product(("native", "pure"), CALLER_OPTIONS.items()):
            options = {"engine": engine, "transactions": True, **loop}
            yield RowSpec(f"{lock}, {engine}, transactions, {kind}", "redbolt", options)
    if not stop:
        yield RowSpec("redis-py Lock", "redis-py") if nodes == 1 else RowSpec("redlock-py", "redlock-py")
        yield RowSpec("no lock", "none")


def peers(nodes: int, required: bool) -> Iterator[RowSpec]:
    """Yield a row for each peer library that has its own environment, installing the library if needed.

    Raises:
        Unavailable: a peer cannot run here, and ``required`` is set.
    """
    for peer in CONTENTION_PEERS:
        if not peer.runs_stock or peer.is_multi_node != (nodes > 1):
            continue
        spec = RowSpec(peer.name, peer.library)
        try:
            if peer.packages:
                spec.options["packages"] = environments.site_packages(peer.packages[0])
            else:
                spec.options["program"] = peer.program("stock_worker")
        except Unavailable as error:
            if required:
                raise Unavailable(f"{peer.name}: {error}") from None
            spec.skip_reason = str(error)
        yield spec


def main(argv: Sequence[str]) -> int:
    args = parse_arguments(argv)
    try:
        return run_and_report(args, argv)
    except Unavailable as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1


def try_build_baseline(urls: Sequence[str]) -> Baseline | None:
    """Return the C baseline; None if it cannot be compiled here."""
    try:
        return Baseline(urls, "bench:baseline")
    except (FileNotFoundError, CalledProcessError) as error:
        print(f"bench: skipping the C baseline, which needs a C compiler: {error}", file=sys.stderr)
        return None


def run_and_report(args: argparse.Namespace, argv: Sequence[str]) -> int:
    """Run all rows and print the report."""
    rows = [*row_specs(args.nodes, args.stop)]
    if args.peers:
        rows += peers(args.nodes, required=not args.quick)
    with LocalNodes(args.nodes) as nodes:
        # Put the server that redbolt tries first under contention at the end of the list. --stop pauses the
        # last server, and the stock is on the first.
        ordered = sorted(nodes, key=lambda node: Node.from_url(node.url).address, reverse=True)
        urls = [node.url for node in ordered]
        stop = ordered[-1] if args.stop else None
        config = RunConfig(urls, args.contenders, args.processes, args.work, args.limit, args.even, stop)
        header = report_header(urls, f"{len(urls)} by TCP", "each library as it does", ["stock", *argv])
        engines = stock_uncontended.ENGINES if args.nodes == 1 else ()
        progress = Progress(len(rows) * args.passes + len(engines), sys.stderr)
        with ExitStack() as stack:
            baseline = None if args.stop else try_build_baseline(urls)
            if baseline:
                stack.enter_context(closing(baseline))
            results = measure(rows, config, args.passes, progress.begin, progress.step, baseline)
        alone = []
        for engine in engines:
            progress.begin(f"redbolt Lock, {engine}, one contender alone")
            alone.append(stock_uncontended.measure(urls[0], engine, args.passes))
            progress.step()
        progress.end()
    noun = "processes" if args.processes > 1 else "process"
    servers = f"{args.nodes} {'nodes' if args.nodes > 1 else 'node'}"
    title = f"{args.contenders} contenders in {args.processes} {noun}, {servers}, {args.work:,} deductions"
    title += ", in even shares" if args.even else ""
    title += ", one node stopped half-way" if args.stop else ""
    print(*(f"- {what}: {text}" for what, text in header.items()), "", sep="\n")
    print(*table({"title": title, "rows": results}, args.targets, COLUMNS), sep="\n")
    print("", LEGEND, *([TARGETS_NOTE] if args.targets else []), sep="\n")
    if alone:
        lines = table({"title": stock_uncontended.TITLE, "rows": alone}, False, COLUMNS)
        print("", *lines, "", stock_uncontended.LEGEND, sep="\n")
    return int(any(row["wrong"] for row in [*results, *alone]))
