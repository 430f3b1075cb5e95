"""The options of ``python -m bench``. They need only the standard library, so ``--help`` always works."""

from __future__ import annotations

import argparse
import math
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from bench.harness.runner import Plan

FULL_PLAN = Plan(passes=30, seconds=0.25)
QUICK_PLAN = Plan(passes=12, seconds=0.09)
PINNING_MODES = ("best", "apart", "together", "free")
ASYNCIO_GROUPS = ("cycles", "tasks", "stock")
COMMANDS_WITH_OWN_OPTIONS = ("stock", "handoff", "switch", "renew", "instructions", "features", "standstill")
OVERVIEW_OPTIONS = {"tables", "quick", "nodes", "engine"}
"""Without a command, these options run the overview; any other option selects the detailed tables."""
COMMANDS_HELP = """\
commands:
  overview      the main comparisons, in under three minutes (the default). Accepts --nodes and
                --engine; when given explicitly, also --json, --rows and --seconds
                (scales all measurement slices; default: 4)
  tables        detailed tables for single locks (the default if any other option is given)
  usage         a new lock object and name per call, and rate limiters; half a minute.
                --passes and --seconds scale its passes and slices
  sales         transactions by 100 contenders vs. a Lua script; half a minute, scaled like usage
  workers       processes sell one item, also behind gunicorn; nine minutes, or seconds with --quick

commands with their own options:
  python -m bench features --help      each feature with threads, asyncio and gevent, on both engines
  python -m bench switch --help        migration paths from redis-py; confirm_release=False
  python -m bench stock --help         throughput of one contended lock
  python -m bench handoff --help       hand-off latency from holder to waiter
  python -m bench renew --help         the cost of lease renewal
  python -m bench standstill --help    how long a hot lock stands still when a replica fails
  python -m bench instructions --help  CPU instructions per call, counted by valgrind
"""


class _MaskingParser(argparse.ArgumentParser):
    """Masks a URL that a usage error quotes, as after a forgotten ``--nodes``. It may have a password."""

    def error(self, message: str) -> NoReturn:
        words = ("***" if re.search(r"@|//.|password=", word) else word for word in message.split(" "))
        super().error(" ".join(words))


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = _MaskingParser(
        prog="python -m bench",
        description="Compares redbolt with other lock libraries and with a C baseline.",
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
        choices=ASYNCIO_GROUPS,
        metavar="|".join(ASYNCIO_GROUPS),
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


def why_invalid_plot_path(plot: Path) -> str:
    """Return an error message if the plot cannot be written to this path, or else an empty string."""
    if plot.suffix != ".svg":
        return "the name must end in .svg"
    return why_unwritable(plot)


def why_unwritable(file: Path) -> str:
    """Return why a file cannot be written, or an empty string. Used to fail early, before a long run."""
    existed = file.exists()
    try:
        with file.open("ab"):
            pass
        if not existed:
            file.unlink()
    except OSError as error:
        return error.strerror or str(error)
    return ""


def json_file(name: str) -> str:
    """Check the argument of ``--json``."""
    if name != "-" and (reason := why_unwritable(Path(name))):
        raise argparse.ArgumentTypeError(f"{name}: {reason}")
    return name
