"""``python -m bench``: compares redbolt with other lock libraries and with a C baseline."""

from __future__ import annotations

import argparse
import os
import resource
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from importlib import import_module

import redis

import redbolt
from bench.arguments import COMMANDS_WITH_OWN_OPTIONS, FULL_PLAN, QUICK_PLAN, parse_arguments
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
from bench.harness.cpu_pinning import CpuPinning, can_pin
from bench.harness.report import (
    Progress,
    draw,
    plot_data,
    publish,
    report_header,
)
from bench.harness.runner import Plan
from bench.peers import PEERS
from bench.usage import lock_patterns, rate_limiters, sales
from bench.usage.table import Table
from bench.workers import tables as workers
from redbolt.local import LocalNodes

FULL_WORKERS, QUICK_WORKERS = Plan(passes=3, seconds=1.0), Plan(passes=1, seconds=0.5)
EMBEDDED_SERVERS = 5
MIN_OPEN_FILES = 4096


def raise_open_file_limit() -> None:
    """Raise the soft limit of open files: the rows with 256 threads need more than the usual 1,024."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < MIN_OPEN_FILES:
        resource.setrlimit(
            resource.RLIMIT_NOFILE, (hard if 0 <= hard < MIN_OPEN_FILES else MIN_OPEN_FILES, hard)
        )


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


def cycle_scenarios(setup: Setup, nodes: LocalNodes | None) -> Iterator[Scenario]:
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
    yield from map(close_later, cycle_scenarios(setup, nodes))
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
            if cores and pin and scenario.best_cpu_pinning:
                how = scenario.best_cpu_pinning if pin == "best" else pin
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
    if argv and argv[0] in COMMANDS_WITH_OWN_OPTIONS:
        return import_module(f"bench.{argv[0]}.command").main(list(argv[1:]))

    args = parse_arguments(argv)
    try:
        return overview(args, argv) if args.is_overview else measure(args, argv)
    except environments.Unavailable as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
