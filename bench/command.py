"""``python -m bench``: compares redbolt with other lock libraries and with a C baseline."""

from __future__ import annotations

import argparse
import math
import os
import re
import resource
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import redis

import redbolt
from bench.cycles import aio
from bench.cycles.lock_types import LockTypes, MultiNodeLockTypes
from bench.cycles.scenarios import (
    ImportTime,
    ManyNodes,
    OneNode,
    OneNodeStopped,
    Result,
    Scenario,
    Setup,
    ThreadsOnSeparateKeys,
)
from bench.harness import environments, user_servers
from bench.harness.cpu_pinning import PINNING_MODES, CpuPinning, can_pin
from bench.harness.report import (
    Progress,
    draw,
    json_file,
    plot_data,
    publish,
    report_header,
    why_unwritable,
)
from bench.harness.runner import Plan
from bench.peers import PEERS
from bench.usage import lock_patterns, rate_limiters, sales
from bench.usage.table import Table
from bench.workers import tables as workers
from redbolt.local import LocalNodes

FULL_PLAN = Plan(passes=30, seconds=0.25)
QUICK_PLAN = Plan(passes=12, seconds=0.09)
FULL_WORKERS, QUICK_WORKERS = Plan(passes=3, seconds=1.0), Plan(passes=1, seconds=0.5)
EMBEDDED_SERVERS = 5
MIN_OPEN_FILES = 4096
OVERVIEW_OPTIONS = {"tables", "quick", "nodes", "engine"}
"""Without a command, these options run the overview; any other option selects the detailed tables."""
COMMANDS_HELP = """\
commands:
  overview      the main comparisons, in under two minutes (the default). Accepts --nodes and
                --engine; when given explicitly, also --json, --rows and --seconds
                (scales all measurement slices; default: 4)
  tables        detailed tables for single locks (the default if any other option is given)
  usage         a new lock object and name per call, and rate limiters; half a minute.
                --passes and --seconds scale its passes and slices
  sales         transactions by 100 contenders vs. a Lua script; half a minute, scaled like usage
  workers       processes sell one item, also behind gunicorn; four minutes, or seconds with --quick

commands with their own options:
  python -m bench switch --help        migration paths from redis-py; confirm_release=False
  python -m bench stock --help         throughput of one contended lock
  python -m bench handoff --help       hand-off latency from holder to waiter
  python -m bench renew --help         the cost of lease renewal
  python -m bench instructions --help  CPU instructions per call, counted by valgrind
"""


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench",
        description=__doc__,
        epilog=COMMANDS_HELP,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add(
        "tables",
        nargs="?",
        choices=("overview", "tables", "usage", "sales", "workers"),
        metavar="COMMAND",
        help="the benchmark to run; see the list of commands below",
    )
    add(
        "--rows",
        type=rows_pattern,
        metavar="REGEX",
        help='run only the redbolt rows whose "table: row" name matches, and their reference rows; '
        "with overview, run only the matching sections (the progress messages show their names)",
    )
    add("--quick", action="store_true", help="run the tables in about one minute instead of seven")
    add(
        "--peers",
        action="store_true",
        help="also measure more libraries, installed in build/peers on first use; "
        "an unavailable library is an error, or is skipped with --quick",
    )
    add(
        "--asyncio",
        nargs="*",
        choices=aio.GROUPS,
        metavar="|".join(aio.GROUPS),
        help="benchmark asyncio: one task, many tasks, and a contended lock; about eight minutes, or two "
        "with --quick. Implies --peers",
    )
    add(
        "--types",
        action="store_true",
        help="compare each lock type with Redisson; about five minutes, or two with --quick. "
        "Redisson needs Java and Maven; --quick skips it if they are missing",
    )
    add(
        "--zookeeper",
        action="store_true",
        help="compare Lock and RedLock with one and three ZooKeeper servers; about two minutes",
    )
    add(
        "--sql",
        action="store_true",
        help="compare PostgreSQL and MariaDB locks with raw SQL and other libraries; about two minutes",
    )
    add(
        "--ways",
        action="store_true",
        help="measure TLS, Sentinel, cluster and added round-trip time; about two minutes",
    )
    add("--engine", choices=("native", "pure", "both"), default="both", help="engine to use; default: both")
    add(
        "--nodes",
        nargs="+",
        metavar="URL",
        help="use these standalone primaries instead of embedded servers; single-server rows use the first",
    )
    add("--unix", action="store_true", help="connect to the embedded servers over Unix sockets")
    add(
        "--pin",
        choices=PINNING_MODES,
        help="CPU pinning: servers on separate cores (apart), all on one core (together), none (free), "
        "or chosen per scenario (best); default: best, with embedded servers",
    )
    add(
        "--passes",
        type=int,
        metavar="N",
        help=f"how many times each row is measured; default: {FULL_PLAN.passes}; quick: {QUICK_PLAN.passes}",
    )
    add(
        "--seconds",
        type=float,
        metavar="S",
        help=f"length of one measurement slice; default: {FULL_PLAN.seconds}; quick: {QUICK_PLAN.seconds}",
    )
    add(
        "--cycles",
        type=int,
        metavar="N",
        help="maximum lock cycles per slice; skips the worker tables; default: no limit",
    )
    add(
        "--json",
        type=json_file,
        metavar="FILE",
        help="write all results as JSON; with -, JSON goes to stdout and the table to stderr",
    )
    add("--targets", action="store_true", help="also show redbolt's performance targets, and tail latencies")
    add(
        "--plot",
        metavar="FILE.svg",
        type=Path,
        help="plot the latency distribution; the workers command plots sales and fairness instead",
    )
    args = parser.parse_args(argv)
    given = {name for name, value in vars(args).items() if value != parser.get_default(name)}
    if args.tables == "overview" and (unknown := given - OVERVIEW_OPTIONS - {"json", "seconds", "rows"}):
        parser.error(f"overview does not take --{min(unknown)}")
    args.is_overview = args.tables == "overview" or (not args.tables and given <= OVERVIEW_OPTIONS)
    if args.tables in ("overview", "tables"):
        args.tables = None
    if args.rows and not (args.tables or args.is_overview):
        parser.error("--rows is for `python -m bench overview`, `usage`, `sales` and `workers`")
    others = args.peers, args.types, args.zookeeper, args.sql, args.ways, args.asyncio is not None
    if args.tables and any(others):
        parser.error(f"{args.tables} takes none of --peers, --types, --zookeeper, --sql, --ways, --asyncio")
    if args.plot and args.tables == "sales":
        parser.error(f"{args.tables} does not support --plot")
    if args.plot and args.tables == "usage" and args.rows:
        parser.error("usage --plot always shows the same rows: omit --rows")
    if args.cycles and args.tables == "workers":
        parser.error("the workers benchmark runs for a fixed time: use --seconds instead of --cycles")
    if args.unix and args.nodes:
        parser.error("--unix applies only to embedded servers; with --nodes, use unix:// URLs")
    if args.types + args.zookeeper + args.sql + args.ways + (args.asyncio is not None) > 1:
        parser.error("--types, --zookeeper, --sql, --ways and --asyncio are mutually exclusive")
    if any(
        value is not None and not 0 < value < math.inf for value in (args.passes, args.seconds, args.cycles)
    ):
        parser.error("--passes, --seconds and --cycles must be above 0 and finite")
    if args.plot and (reason := why_invalid_plot_path(args.plot)):
        parser.error(f"--plot {args.plot}: {reason}")
    return args


def rows_pattern(text: str) -> re.Pattern[str]:
    """Compile the ``--rows`` pattern. It also matches literally, because row names contain parentheses."""
    try:
        return re.compile(f"{text}|{re.escape(text)}", re.IGNORECASE)
    except re.error as error:
        raise argparse.ArgumentTypeError(f"{text!r} is not a regular expression: {error}") from None


def raise_open_file_limit() -> None:
    """Raise the soft limit of open files: the rows with 256 threads need more than the usual 1,024."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < MIN_OPEN_FILES:
        resource.setrlimit(
            resource.RLIMIT_NOFILE, (hard if 0 <= hard < MIN_OPEN_FILES else MIN_OPEN_FILES, hard)
        )


def why_invalid_plot_path(plot: Path) -> str:
    """Return an error message if the plot cannot be written to this path, or else an empty string."""
    if plot.suffix != ".svg":
        return "the name must end in .svg"
    return why_unwritable(plot)


def plan(args: argparse.Namespace, base: Plan | None = None) -> Plan:
    base = base or (QUICK_PLAN if args.quick or args.tables else FULL_PLAN)
    return Plan(args.passes or base.passes, args.seconds or base.seconds, args.cycles or base.limit)


def worker_tables(args: argparse.Namespace, setup: Setup) -> Sequence[Scenario]:
    """Return the worker-process tables, which have their own default pass count and slice length."""
    setup = replace(setup, plan=plan(args, QUICK_WORKERS if args.quick else FULL_WORKERS))
    return workers.tables(
        setup, args.quick, plotted=bool(args.tables and args.plot), can_delay=not (args.nodes or args.unix)
    )


def usage_tables(args: argparse.Namespace, setup: Setup) -> Sequence[Table]:
    """Return the ``usage`` or ``sales`` tables that the command line selects."""
    tables = [sales.Sales(setup)] if args.tables == "sales" else lock_patterns.tables(setup)
    if args.tables == "usage":  # rate limiters run only on request, because they install other libraries
        tables = [*tables, rate_limiters.RateLimiters(setup)]
    return tables


def lock_cycles(setup: Setup, nodes: LocalNodes | None) -> Iterator[Scenario]:
    """Yield the default acquire/release scenarios that can run on these servers."""
    yield OneNode(setup)
    if len(setup.urls) > 1:
        yield ManyNodes(setup)
    if nodes:
        yield OneNodeStopped(setup, nodes)
    yield ThreadsOnSeparateKeys(setup)


def select_scenarios(
    args: argparse.Namespace, setup: Setup, nodes: LocalNodes | None, stack: ExitStack
) -> Iterator[Scenario]:
    """Yield the selected scenarios that can run on these servers. ``stack`` closes them."""

    def close_later(scenario: Scenario) -> Scenario:
        return stack.enter_context(closing(scenario))

    if args.asyncio is not None:
        for make in aio.scenarios(setup, args.asyncio, args.quick):
            yield close_later(make())
        return
    if args.zookeeper:
        from bench.cycles.zookeeper import ZooKeeperLocks

        yield close_later(ZooKeeperLocks(setup))
        return
    if args.sql:
        from bench.cycles import sql

        yield from (close_later(sql.SqlLocks(setup, server)) for server in sql.SERVERS)
        return
    if args.ways:
        from bench.cycles.connections import AddedLatency, ConnectionTypes

        yield close_later(ConnectionTypes(setup))
        yield close_later(AddedLatency(setup))
        return
    if args.types:
        yield close_later(LockTypes(setup))
        if len(setup.urls) > 1:
            yield close_later(MultiNodeLockTypes(setup))
        return
    if args.tables == "workers":
        yield from worker_tables(args, setup)
        return
    yield from (table for table in map(close_later, usage_tables(args, setup)) if table.rows)
    if args.tables:
        return
    yield from map(close_later, lock_cycles(setup, nodes))
    if not args.cycles:
        yield from worker_tables(args, setup)
    yield close_later(ImportTime(setup))


def measure(args: argparse.Namespace, argv: Sequence[str]) -> int:
    """Run all scenarios and print the report."""
    user_servers.check(args.nodes or ())
    raise_open_file_limit()
    plotter = environments.python("matplotlib") if args.plot else None
    with ExitStack() as stack:
        nodes = None if args.nodes else stack.enter_context(LocalNodes(EMBEDDED_SERVERS))
        urls = args.nodes or [node.unix_url if args.unix else node.url for node in nodes or ()]
        stack.callback(redbolt.close)
        pin = args.pin or ("best" if nodes and can_pin() else None)
        cores = stack.enter_context(closing(CpuPinning(urls))) if pin else None
        engines = ("native", "pure") if args.engine == "both" else (args.engine,)
        setup = Setup(urls, engines, plan(args), is_engine_forced=args.engine != "both")
        if args.peers or args.types or args.zookeeper or args.asyncio is not None:
            setup.peers, setup.requires_peers = PEERS, not args.quick
        setup.rows = args.rows or setup.rows
        scenarios = list(select_scenarios(args, setup, nodes, stack))
        if args.tables and not scenarios:
            raise environments.Unavailable("--rows matches no redbolt row; omit it to see the row names")

        servers_label = f"{len(urls)} by {'--nodes' if args.nodes else 'unix socket' if args.unix else 'TCP'}"
        peers = dict.fromkeys(version for scenario in scenarios for version in scenario.versions if version)
        release_command = next(
            (each.release_command for each in scenarios if each.release_command), "each as it does"
        )
        header = report_header(urls, servers_label, release_command, argv, [*peers])
        progress = Progress(sum(scenario.steps for scenario in scenarios))
        results: list[Result] = []
        interrupted = False
        for scenario in scenarios:
            if cores and pin and scenario.best_pinning:
                how = scenario.best_pinning if pin == "best" else pin
                cores.pin(how)
                scenario.title += f" ({'not pinned' if how == 'free' else f'pinned {how}'})"
            progress.begin(scenario.title)
            try:
                results.append(scenario.run_catching_errors(progress.step))
            except KeyboardInterrupt:  # still report the finished scenarios
                interrupted = True
                break
        progress.end()

        notes = [] if args.asyncio is None else [aio.NOTE]
        notes += dict.fromkeys(each.note for each in scenarios if hasattr(each, "note"))
        publish(header, results, args.json, *notes, targets=args.targets)
        if interrupted:
            return 130
        if plotter and args.tables == "usage":
            draw(
                plotter,
                plot_data(header, [(results[0], lock_patterns.plotted(scenarios[0].slices))]),
                args.plot,
            )
        elif plotter and args.tables:
            draw(plotter, {**header, "curves": workers.curves(scenarios)}, args.plot)
        elif plotter:
            each = zip(results, scenarios, strict=True)
            panels = [(result, scenario.slices) for result, scenario in each if scenario.is_plotted]
            draw(plotter, plot_data(header, panels), args.plot)
    return int(any(row.get("wrong") for result in results for row in result["rows"]))


def overview(args: argparse.Namespace, argv: Sequence[str]) -> int:
    from bench.overview import command, sections

    user_servers.check(args.nodes or ())
    if args.engine != "both":
        os.environ["REDBOLT_ENGINE"] = args.engine
    try:
        scale = (args.seconds or sections.CONTENDED_SECONDS) / sections.CONTENDED_SECONDS
        return command.run(args.nodes or (), scale, args.rows, args.json, argv)
    except (redis.RedisError, RuntimeError) as error:  # a server or a worker reported an error
        raise environments.Unavailable(" ".join(str(error).split())) from error


def main(argv: Sequence[str]) -> int:
    if argv[:1] == ["stock"]:
        from bench.stock import command as stock

        return stock.main(list(argv[1:]))
    if argv[:1] == ["handoff"]:
        from bench.handoff import command as handoff

        return handoff.main(list(argv[1:]))
    if argv[:1] == ["switch"]:
        from bench.switch import command as switch

        return switch.main(list(argv[1:]))
    if argv[:1] == ["renew"]:
        from bench.renew import command as renew

        return renew.main(list(argv[1:]))
    if argv[:1] == ["instructions"]:
        from bench.instructions import command as instructions

        return instructions.main(list(argv[1:]))
    args = parse_arguments(argv)
    try:
        return overview(args, argv) if args.is_overview else measure(args, argv)
    except environments.Unavailable as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
