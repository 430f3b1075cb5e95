"""``python -m bench.manual``: measures and rewrites the figures in the manual and the READMEs."""

from __future__ import annotations

import argparse
import json
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import textwrap
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from bench.features.command import GEVENT
from bench.harness import environments
from bench.harness.interrupts import run_and_exit, was_terminated
from bench.harness.report import draw
from bench.overview import readme_figures
from bench.switch.client_types import MIGRATION_PATHS
from bench.workers.saturated import LOADS
from bench.workers.shop import LUA_WITH_ID

ROOT = Path(__file__).parents[1]
FOLDER = ROOT / "build" / "manual"
PLAN = "--passes 8 --seconds 0.09"
OVERVIEWS = "overview", "overview-2", "overview-3"
FIRST_SECTION_RUNS = *OVERVIEWS, "gunicorn", "saturated", "features"
PLOTTED_ROWS = "workers?:.(Lock|Stock.take|after.install..)$"
ARGUMENTS_BY_RUN = {
    **dict.fromkeys(OVERVIEWS, "overview"),
    "gunicorn": "workers --passes 3 --seconds 2 --rows gunicorn",
    "saturated": "workers --passes 3 --seconds 1.5 --rows holds",
    "features": "features",
    "switch": "switch --only clients",
    "fleet": "switch --only fleet",
    "usage": "usage",
    "sales": "sales",
    "renew": "renew leases --quick",
    "peers": f"--peers --cycles 300 {PLAN}",
    "types": f"--types --engine native {PLAN}",
    "zookeeper": "--zookeeper --engine native --pin free --passes 8 --seconds 0.15",
    "ways": f"--ways --engine native {PLAN}",
    "sql": "--sql --passes 12 --seconds 0.15",
    "server": "instructions --rows ^server:",
    "workers": f"workers --passes 2 --seconds 1.5 --rows ^32.workers|{PLOTTED_ROWS} --plot workers.svg",
}
TRIAL_OPTIONS = {
    **dict.fromkeys(OVERVIEWS, "--seconds 0.4"),
    "gunicorn": "--passes 3 --seconds 0.05",
    "switch": "--passes 1 --seconds 1",
    "server": "",
    "renew": "--leases 500 --lease 2 --seconds 3",
}
"""The ``--trial`` options for the benchmarks that do not use the default trial options."""
TABLE = re.compile(r"(?:^\|.*\n)+", re.MULTILINE)
OMITTED_ROWS = re.compile(
    r"url|connect|lock_class|kept|acquire|max_hold|on_lost|with,|fingerprint|await|async @"
)
"""Matches the ``usage`` rows that the manual omits, because their results duplicate other rows."""
PLAIN_LOCK = "with Lock(client, name)"
NATIVE_LOCK, NATIVE_REDLOCK = "redbolt Lock, native", "redbolt RedLock, native"
PLAIN_CONNECTION = "redbolt, plain, to the same primary"
VS_LOCK = "speed vs. a plain `Lock`"
RAW_STATEMENTS_ROW = "two bare statements"
SQL_ROW_LABELS = {
    RAW_STATEMENTS_ROW: "the two statements alone, by the same driver",
    "redbolt Lock": "`redbolt.sql.Lock`",
    "redbolt Lock, new names": "`redbolt.sql.Lock`, a new name each time",
    "sqlalchemy-dlock": "sqlalchemy-dlock",
    "django-pglock": "django-pglock",
}
"""The rows of ``--sql``, and their labels in the manual."""
SERVER_ROW_LABELS = {
    "script": "Lua script, no lock",
    "script with an id": LUA_WITH_ID,
    "take": "`Stock.take` with an order id",
    "take beside a reservation": "the same, if the item has a reservation",
    "take, log": "the same, with `log=`",
    "take, customer": "the same, with a per-customer limit",
    "sold out": "the same, if the item is sold out",
    "reserve and confirm": "`Stock.reserve` and `confirm`, together",
    "hot Lock, with a GET and a SET": "a `GET` and a `SET` under a contended `Lock`",
}
"""Maps the ``instructions`` rows that measure a sale to their labels in the manual."""
METHOD_PARAGRAPH = re.compile(r"(?<=## Method\n\n)(?:.+\n)+")
"""The paragraph that says when and where the figures were measured."""
READMES = "README.md", "README.zh-CN.md"
PERFORMANCE, QUEUE = "docs/performance.md", "docs/queue.md"
FLEET_TABLE = re.compile(r"^\| unmigrated \|.*\n(?:\|.*\n)+", re.MULTILINE)
PANELS_BY_PLOT = {"overview.svg": readme_figures.PANELS, "headline.svg": readme_figures.README_PANELS}

Rows = Mapping[str, Mapping[str, Any]]
Cells = Sequence[str]


def stop(benchmark: subprocess.Popen[bytes]) -> None:
    """Let a benchmark stop its helpers after a signal. Forward it in case only this process received it."""
    if was_terminated():
        benchmark.terminate()  # it ignores a second SIGTERM
        benchmark.wait()
        return

    try:
        benchmark.wait(timeout=10)
    except subprocess.TimeoutExpired:
        benchmark.send_signal(signal.SIGINT)
        benchmark.wait()


def measure(name: str, trial: bool) -> None:
    """Run one benchmark. Its figures, report and plot go to `FOLDER`."""
    trial_options = TRIAL_OPTIONS.get(name, "--passes 1 --seconds 0.05")
    options = f"{ARGUMENTS_BY_RUN[name]} {trial_options if trial else ''} --json {name}.part".split()
    arguments = [str(FOLDER / option) if option.endswith((".svg", ".part")) else option for option in options]
    with (FOLDER / f"{name}.txt").open("w") as report:
        process = subprocess.Popen([sys.executable, "-m", "bench", *arguments], cwd=ROOT, stdout=report)
    try:
        status = process.wait()
    except KeyboardInterrupt:
        stop(process)
        raise
    if status:
        raise subprocess.CalledProcessError(status, process.args)

    # Rename last, so that --resume repeats a failed run.
    (FOLDER / f"{name}.part").rename(FOLDER / f"{name}.json")


def read(run: str) -> Any:
    return json.loads((FOLDER / f"{run}.json").read_text())


def overview() -> Any:
    """Return the results of ``make bench``, with each row taken from the run in which it was the median."""
    runs = [read(name) for name in OVERVIEWS]
    for sections in zip(*(run["sections"] for run in runs), strict=True):
        repeats = zip(*(section["rows"] for section in sections), strict=True)
        sections[0]["rows"] = [sorted(each, key=lambda row: row["value"] or 0)[1] for each in repeats]
    return runs[0]


def rows(run: str, title: str) -> Rows:
    """Return the result rows, by name, of the scenario whose title starts with ``title``."""
    [scenario] = (each for each in read(run)["scenarios"] if each["title"].startswith(title))
    return {row["row"]: row for row in scenario["rows"]}


def markdown(head: Cells, body: Iterable[Cells], text_columns: int = 1) -> str:
    rule = "|---" * text_columns + "|---:" * (len(head) - text_columns) + "|"
    first, *others = (f"| {' | '.join(cells)} |" for cells in (head, *body))
    return "\n".join([first, rule, *others, ""])


def rate(row: Mapping[str, Any], figure: str = "p50_us") -> int:
    """Return a row's sales or calls per second. Tables show no times, so that higher is always better."""
    return round(float(row[figure] if figure == "sales" else 1e6 / row[figure]))


def format_ratio(ratio: float) -> str:
    """Return a ratio with at least two significant digits."""
    return f"{ratio:.1f}" if ratio >= 1 else f"{ratio:#.2g}"


def rates_table(title: str, all_rows: Rows) -> str:
    """Return a table of calls per second."""
    return markdown((title, "calls per second"), ((name, f"{rate(row):,}") for name, row in all_rows.items()))


def relative_speeds(head: Cells, all_rows: Rows, reference: str, exclude_pattern: str = "^$") -> str:
    """Return a table of speeds as multiples of the row ``reference``, which the overview measures."""
    shown = {
        name: row
        for name, row in all_rows.items()
        if name != reference and not re.search(exclude_pattern, name)
    }
    reference_us = all_rows[reference]["p50_us"]
    return markdown(head, ((name, format_ratio(reference_us / row["p50_us"])) for name, row in shown.items()))


def speeds(head: Cells, shown: Rows, all_rows: Rows, figure: str) -> str:
    """Return a table with each shown row's rate, and its speedup over its reference row."""

    def speed(row: Mapping[str, Any]) -> str:
        if "peer" not in row:
            return ""
        return format_ratio(rate(row, figure) / rate(all_rows[row["peer"]], figure))

    return markdown(head, ((name, f"{rate(row, figure):,}", speed(row)) for name, row in shown.items()))


def usage_tables() -> Iterator[str]:
    """Yield two tables: lock options and types vs. a plain `Lock`, and other usage patterns vs. redis-py.

    A plain `Lock` is compared with redis-py's lock only in the ``make bench`` overview.
    """
    all_rows = rows("usage", "a new lock")
    shown = {name: row for name, row in all_rows.items() if not OMITTED_ROWS.search(name)}
    plain_peer = all_rows[PLAIN_LOCK]["peer"]
    variants = {name: row for name, row in shown.items() if row.get("peer") == plain_peer}
    yield relative_speeds(("a new lock each time", VS_LOCK), variants, PLAIN_LOCK)

    others = {name: row for name, row in shown.items() if name not in {*variants, plain_peer, "C baseline"}}
    yield speeds(("other uses", "calls per second", "speed vs. redis-py"), others, all_rows, "p50_us")


def workers() -> str:
    """Return the table of multi-process sales. Each column is one interleaved measurement."""
    columns = [rows("workers", "32 workers"), rows("gunicorn", readme_figures.GUNICORN)]

    def cell(row: Mapping[str, Any]) -> str:
        return f"{row['sales']:,.0f} ({row['share']:.0%}; {row['requests']:.1f})"

    body = ((name, *(cell(column[name]) for column in columns)) for name in columns[0])
    head = "sales per second (fairness; requests per sale)", "32 workers", "32 gunicorn workers"
    return markdown(head, body)


def contenders() -> str:
    """Return the table of sales by the threads or tasks of one process."""
    all_rows = rows("sales", "100")
    shown = {
        re.sub(r"(?<=, ).*\(\)$", r"`\g<0>`", name): row
        for name, row in all_rows.items()
        if "kept" not in name
    }
    return speeds(("100 contenders", "sales per second", "speed vs. the script"), shown, all_rows, "sales")


def saturated() -> str:
    """Return the table of throughput and wait times for threaded workers on a saturated lock."""
    loads = [f"{load.buyers}, {load.hold * 1000:g} ms holds" for load in LOADS]
    columns = [rows("saturated", load) for load in loads]

    def cell(row: Mapping[str, Any]) -> str:
        # In a trial run, a slice can end without a sale.
        tail_speed = format_ratio(1 / row["tail"]) if row["tail"] else "n/a"
        return f"{row['sales']:,.0f} ({row['share']:.0%}; {tail_speed})"

    body = ((name, *(cell(column[name]) for column in columns)) for name in columns[0])
    return markdown(("sales per second (fairness; tail speed)", *loads), body)


def renewals() -> str:
    """Return the table of renewals per second of CPU time, in the client and in each server."""

    def cells(row: Mapping[str, Any]) -> Cells:
        client_share = row["cpu_percent"] / 100
        server_share = row["nodes_percent"] / 100 / row["nodes"]
        return [f"{round(row['renewals_rate'] / share, -2):,.0f}" for share in (client_share, server_share)]

    body = ((name, *cells(row)) for name, row in rows("renew", "").items())
    return markdown(("renewals per CPU second", "client", "each server"), body)


def lock_types() -> str:
    """Return the table that compares each lock type with its Redisson equivalent."""
    all_rows = rows("types", "types of locks, one")
    body = []
    for name, row in all_rows.items():
        if "speed_redisson" in row:
            ours, theirs = rate(row), rate(all_rows[row["peer"]])
            label = name.removeprefix("redbolt ").removesuffix(", native")
            body.append((label, f"{ours:,}", f"{theirs:,}", format_ratio(ours / theirs)))
    return markdown(("calls per second", "redbolt", "Redisson", "speed vs. Redisson"), body)


def migration_table() -> str:
    """Return the table of migration paths, for the clients that ``make bench`` does not measure."""
    paths = (path if " " in path else f"`{path}`" for path in MIGRATION_PATHS)
    body = (
        (kind, *(format_ratio(row[path]) if path in row else "" for path in MIGRATION_PATHS))
        for kind, row in read("switch")["clients"].items()
        if kind != "plain"
    )
    return markdown(("speed vs. redis-py on the same client", *paths), body)


def fleet_table() -> str:
    """Return the table of docs/queue.md: how migrated and unmigrated processes share a saturated lock."""

    def label(lock: str) -> str:
        return ", ".join(part if part == "redis-py" else f"`{part}`" for part in lock.split(", "))

    fleets = read("fleet")["fleet"]
    body = ((label(row["unmigrated"]), label(row["migrated"]), f"{row['share']:.0%}") for row in fleets)
    return markdown(("unmigrated", "migrated", "share"), body, text_columns=2)


def server_costs() -> str:
    """Return the table of sales per million CPU instructions of the server."""
    counted = read("server")["rows"]
    costs = {
        label: round(counted[f"server: {name}"]["instructions"], -3)
        for name, label in SERVER_ROW_LABELS.items()
    }
    reference = costs[LUA_WITH_ID]
    body = ((label, f"{1e6 / cost:.1f}", format_ratio(reference / cost)) for label, cost in costs.items())
    head = "kind of sale", "sales per million instructions", "speed vs. the script with an order id"
    return markdown(head, body)


def databases() -> str:
    """Return the table of SQL lock speeds. A cell is empty if that lock did not run on that database."""

    def cell(column: Rows, name: str) -> str:
        if name not in column:
            return ""
        calls = rate(column[name])
        return f"{calls:,} ({format_ratio(calls / rate(column[RAW_STATEMENTS_ROW]))})"

    servers = "PostgreSQL", "MariaDB"
    columns = [rows("sql", server) for server in servers]
    body = ((label, *(cell(column, name) for column in columns)) for name, label in SQL_ROW_LABELS.items())
    return markdown(("calls per second (speed vs. the statements alone)", *servers), body)


def feature_tables() -> Iterator[str]:
    """Yield two tables: each feature by interface and engine, and the starts of processes."""

    def table(title: str, columns: Mapping[str, Rows]) -> str:
        names = next(iter(columns.values()))
        body = ((name, *(format_ratio(each[name]["speed"]) for each in columns.values())) for name in names)
        return markdown((title, *columns), body)

    results = read("features")
    yield table("speed vs. the peer", results["interfaces"])
    yield table("from start to exit", {"speed vs. the peer": results["starts"]})


def tables() -> Iterator[str]:
    """Yield the tables of docs/performance.md, after its first section, in their order."""
    yield from feature_tables()
    yield from usage_tables()
    yield migration_table()
    yield workers()
    yield server_costs()
    yield contenders()
    yield renewals()
    yield rates_table("a granted call", rows("usage", "a granted call"))
    yield relative_speeds(
        ("one server", VS_LOCK), rows("peers", "one node"), NATIVE_LOCK, "eentrant|compat|^redis-py|^C "
    )
    yield relative_speeds(
        ("five servers", "speed vs. `RedLock`"), rows("peers", "5 nodes"), NATIVE_REDLOCK, "^redlock-py|^C "
    )
    yield lock_types()
    yield relative_speeds(("lock", VS_LOCK), rows("zookeeper", "where"), NATIVE_LOCK, "RedLock")
    yield databases()
    yield relative_speeds(("connection", VS_LOCK), rows("ways", "ways"), PLAIN_CONNECTION, "plain")


def is_optimised() -> bool:
    """Return whether this Python was built with profile-guided optimisation (PGO).

    Debian's Python uses PGO although it is not configured with ``--enable-optimizations``.
    """
    is_debians = sys.base_prefix == "/usr" and Path("/etc/debian_version").exists()
    return is_debians or "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "")


def describe_run() -> str:
    """Return when and where the figures were measured."""
    head = read("overview")["head"]
    build = "an optimised build" if is_optimised() else "not an optimised build"
    machine = head["machine"].rpartition(",")[0]  # drop the kernel version
    server = head["servers"].partition(";")[0]
    clients = ", ".join(head["peers"].split(", ")[:2]).replace("redis ", "redis-py ", 1)
    return f"on {head['date'][:10]}: {machine}; {head['python']}, {build}; {server}; {clients}."


def method_paragraph(old: str, only_overview: bool) -> str:
    """Return the paragraph that says when and where the figures were measured, to replace ``old``."""
    text = f"All figures on this page and in the README were measured {describe_run()}"
    if only_overview:
        earlier_run = " ".join(old.split()).rpartition(" were measured ")[2]
        text = f"The first section and the README were measured {describe_run()}"
        text += f" All other figures were measured {earlier_run}"
    return textwrap.fill(text, 120, break_on_hyphens=False) + "\n"


def with_tables(text: str, new_tables: Iterable[str]) -> str:
    """Return ``text`` with all its tables replaced, in their order."""
    *prose, end = TABLE.split(text)
    return "".join(before + table for before, table in zip(prose, new_tables, strict=True)) + end


def performance(
    page: str, figures: Sequence[Sequence[readme_figures.Comparison]], only_overview: bool
) -> str:
    """Return the text of docs/performance.md with updated figures. Its first tables show ``figures``."""
    first_section, heading, rest = page.partition("## Method\n")
    comparisons = readme_figures.FIGURE_TABLE.findall(readme_figures.with_figures(first_section, figures))
    first_section = with_tables(first_section, [*comparisons, saturated()])
    if not only_overview:
        rest = with_tables(rest, tables())

    page = first_section + heading + rest
    [old_paragraph] = METHOD_PARAGRAPH.findall(page)
    return page.replace(old_paragraph, method_paragraph(old_paragraph, only_overview))


def write_pages(into: Path, only_overview: bool = False) -> None:
    """Write the manual's pages and the READMEs, with updated figures, under the folder ``into``."""
    old = {name: (ROOT / name).read_text(encoding="utf-8") for name in (*READMES, PERFORMANCE, QUEUE)}
    gevent = read("features")["interfaces"][GEVENT]
    figures = readme_figures.comparisons([read(name) for name in OVERVIEWS], read("gunicorn"), gevent)
    readme_table = readme_figures.readme_table(figures)
    new = {name: readme_figures.with_figures(old[name], [readme_table]) for name in READMES}
    new[PERFORMANCE] = performance(old[PERFORMANCE], figures, only_overview)
    if not only_overview:
        [old_table] = FLEET_TABLE.findall(old[QUEUE])
        new[QUEUE] = old[QUEUE].replace(old_table, fleet_table())

    (into / "docs").mkdir(exist_ok=True)
    for name, text in new.items():
        (into / name).write_text(text, encoding="utf-8")


def write_plots(into: Path) -> None:
    """Draw the overview plots, and copy all plots from this run to the docs folder under ``into``."""
    results = overview()
    for name, panels in PANELS_BY_PLOT.items():
        picture = {**results["head"], "bars": readme_figures.panels(results, panels)}
        draw(environments.python("matplotlib"), picture, FOLDER / name)
    for plot in FOLDER.glob("*.svg"):
        shutil.copy(plot, into / "docs")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.manual", description=__doc__)
    add = parser.add_argument
    add("--overview", action="store_true", help="update only the READMEs and performance.md's first section")
    add("--trial", action="store_true", help="install other libraries and do a short run into build/manual")
    add("--resume", action="store_true", help="continue a failed or interrupted run, reusing its results")
    args = parser.parse_args()
    if not args.resume:
        shutil.rmtree(FOLDER, ignore_errors=True)
    FOLDER.mkdir(parents=True, exist_ok=True)
    for name in FIRST_SECTION_RUNS if args.overview else ARGUMENTS_BY_RUN:
        if not (FOLDER / f"{name}.json").exists():
            started = time.monotonic()
            measure(name, args.trial)
            print(f"bench: {name} took {time.monotonic() - started:.0f} s", file=sys.stderr)

    into = FOLDER if args.trial else ROOT
    write_pages(into, args.overview)
    write_plots(into)


if __name__ == "__main__":
    run_and_exit(main)
