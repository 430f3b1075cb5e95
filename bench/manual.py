"""``python -m bench.manual``: one run that gives docs/performance.md and the READMEs their figures."""

from __future__ import annotations

import argparse
import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from bench.usage.blocks import PLAIN
from bench.usage.blocks import REDIS_PY as REDIS_PY_BLOCK
from bench.workers.shop import LUA_WITH_ID, REDIS_PY, TAKE

ROOT = Path(__file__).parents[1]
FOLDER = ROOT / "build" / "manual"
PLAN = "--passes 8 --seconds 0.09"
RUNS = {
    "usage": "usage --plot usage.svg",
    "sales": "sales",
    "peers": f"--peers --cycles 300 {PLAN}",
    "types": f"--types --engine native {PLAN}",
    "zookeeper": "--zookeeper --engine native --pin free --passes 8 --seconds 0.15",
    "ways": f"--ways --engine native {PLAN}",
    "sql": "--sql --passes 12 --seconds 0.15",
    "server": "instructions --rows ^server:",
    "workers": "workers --passes 2 --seconds 2 --rows ^32|away|:.(Lock|Stock.take)$ --plot workers.svg",
}
TRIAL = "--passes 1 --seconds 0.05"
TABLE = re.compile(r"(?:^\|.*\n)+", re.MULTILINE)
LEFT_OUT = re.compile(
    r"url|connect|lock_class|kept|blocking|max_hold|on_lost|with,|fingerprint|await|async [a@]"
)
"""Rows of ``usage`` that would only repeat a figure."""
ON_DATABASES = {
    "two bare statements": "the two statements alone, by the same driver",
    "redbolt Lock": "`redbolt.sql.Lock`",
    "redbolt Lock, new names": "`redbolt.sql.Lock`, a new name each time",
    "sqlalchemy-dlock": "sqlalchemy-dlock",
    "django-pglock": "django-pglock",
}
"""The rows of ``--sql``, and their labels in the manual."""
ON_THE_SERVER = {
    "script": "Lua script, no lock",
    "script with an id": "Lua script with an id",
    "take": "`Stock.take` with an id",
    "take beside a reservation": "the same, if the article has a reservation",
    "take, log": "the same, with `log=`",
    "take, customer": "the same, with a limit for the customer",
    "sold out": "the same, if the article is sold out",
    "reserve and confirm": "`Stock.reserve` and `confirm`, together",
    "hot Lock, with a GET and a SET": "a `GET` and a `SET` under a contended `Lock`",
}
"""The rows of ``instructions`` that are sales, and their labels in the manual."""
FIGURE = re.compile(r"\d+(?:,\d{3})*%?")

Rows = Mapping[str, Mapping[str, Any]]
Cells = Sequence[str]


def measure(name: str, trial: bool) -> None:
    """Run one benchmark. Its figures, report and plot go to `FOLDER`."""
    is_timed = not RUNS[name].startswith("instructions")
    words = f"{RUNS[name]} {TRIAL if trial and is_timed else ''} --json {name}.part".split()
    arguments = [str(FOLDER / word) if word.endswith((".svg", ".part")) else word for word in words]
    with (FOLDER / f"{name}.txt").open("w") as report:
        subprocess.run([sys.executable, "-m", "bench", *arguments], cwd=ROOT, stdout=report, check=True)
    (FOLDER / f"{name}.part").rename(FOLDER / f"{name}.json")  # a run that failed does not count as done


def read(run: str) -> Any:
    return json.loads((FOLDER / f"{run}.json").read_text())


def rows(run: str, title: str) -> Rows:
    """Return the rows, by name, of the scenario whose title begins like this."""
    [scenario] = (each for each in read(run)["scenarios"] if each["title"].startswith(title))
    return {row["row"]: row for row in scenario["rows"]}


def markdown(head: Cells, body: Iterable[Cells], rule: str = "") -> str:
    rule = rule or "|---" + "|---:" * (len(head) - 1) + "|"
    first, *others = (f"| {' | '.join(cells)} |" for cells in (head, *body))
    return "\n".join([first, rule, *others, ""])


def times(title: str, found: Rows, without: str = "^$") -> str:
    """Return a table of median durations."""
    shown = {name: row for name, row in found.items() if not re.search(without, name)}
    return markdown((title, "µs"), ((name, f"{row['p50_us']:,.0f}") for name, row in shown.items()))


def speeds(head: Cells, found: Rows, figure: str, speed: str) -> str:
    """Return a table with one figure of each row, and its speed as a multiple of its peer's."""
    body = (
        (name, f"{row[figure]:,.0f}", f"{row[speed]['median']:.1f}" if speed in row else "")
        for name, row in found.items()
    )
    return markdown(head, body)


def server_costs() -> str:
    """Return the table of the instructions that a sale costs the server."""
    counted = read("server")["rows"]
    costs = {label: counted[f"server: {name}"]["instructions"] for name, label in ON_THE_SERVER.items()}
    unit = costs[LUA_WITH_ID]
    body = ((label, f"{round(cost, -3):,}", f"{cost / unit:.1f}") for label, cost in costs.items())
    return markdown(("one sale", "instructions", "cost vs. the script with an id"), body)


def databases() -> str:
    """Return the table of the locks on SQL databases. A lock that a database lacks gets an empty cell."""

    def cell(row: Mapping[str, Any] | None) -> str:
        return f"{row['p50_us']:,.0f} ({row['ratio']['median']:.1f})" if row else ""

    servers = "PostgreSQL", "MariaDB"
    columns = [rows("sql", server) for server in servers]
    body = ((label, *(cell(column.get(name)) for column in columns)) for name, label in ON_DATABASES.items())
    return markdown(("µs (time vs. the statements alone)", *servers), body)


def tables() -> Iterator[str]:
    """Yield the tables of docs/performance.md, in their order."""
    usage = {name: row for name, row in rows("usage", "a new lock").items() if not LEFT_OUT.search(name)}
    yield speeds(("a new lock each time", "µs", "speed vs. redis-py"), usage, "p50_us", "speed_redis_py")
    places = [rows("workers", title) for title in ("32 workers", "16 workers,", "32 gunicorn")]
    yield markdown(
        ("sales per second (fairness)", "32 workers", "16 workers, 0.5 ms away", "32 gunicorn workers"),
        (
            (name, *(f"{place[name]['sales']:,.0f} ({place[name]['share']:.0%})" for place in places))
            for name in places[0]
        ),
    )
    yield server_costs()
    sales = {name: row for name, row in rows("sales", "100").items() if "kept" not in name}
    yield speeds(
        ("100 contenders", "sales per second", "speed vs. the script"), sales, "sales", "speed_script"
    )
    yield times("a granted call", rows("usage", "a granted call"))
    yield times("one server", rows("peers", "one node"), "eentrant|compat")
    yield times("five servers", rows("peers", "5 nodes"))
    types = {
        name.removeprefix("redbolt ").removesuffix(", native"): row
        for name, row in rows("types", "types of locks, one").items()
        if "speed_redisson" in row
    }
    yield speeds(("type", "µs", "speed vs. Redisson"), types, "p50_us", "speed_redisson")
    yield times("lock", rows("zookeeper", "where"))
    yield databases()
    yield times("connection", rows("ways", "ways"))


def with_figures(cell: str, row: Mapping[str, Any]) -> str:
    """Return a cell of a README with the figures of a row: its duration, or its sales and their fairness."""
    figures = [f"{row['sales']:,.0f}", f"{row['share']:.0%}"] if "sales" in row else [f"{row['p50_us']:,.0f}"]
    *words, end = FIGURE.split(cell)
    return "".join(before + figure for before, figure in zip(words, figures, strict=True)) + end


def headline(old: str) -> str:
    """Return the table of a README with new figures. Its words and units stay."""
    usage = rows("usage", "a new lock")
    workers = rows("workers", "32 workers")
    rates = rows("usage", "a granted call")
    contests = (
        (usage[REDIS_PY_BLOCK], usage[PLAIN]),
        (workers[REDIS_PY], workers["Lock"]),
        (workers[LUA_WITH_ID], workers[TAKE]),
        (rates["limits, moving window"], rates["redbolt RateLimiter, native"]),
    )

    first, rule, *lines = old.splitlines()
    head, *body = (line.strip("| ").split(" | ") for line in (first, *lines))
    for cells, (peer, ours) in zip(body, contests, strict=True):
        cells[2] = with_figures(cells[2], peer)
        cells[3] = with_figures(cells[3], ours)
        faster = ours["sales"] > peer["sales"] if "sales" in ours else ours["p50_us"] < peer["p50_us"]
        cells[4] = "redbolt" if faster else f"**{cells[1]}**"
    return markdown(head, body, rule)


def write(into: Path) -> None:
    """Write the pages with their new tables, and the plots, below a folder."""
    (into / "docs").mkdir(exist_ok=True)
    head, new = read("usage")["head"], [*tables()]
    machine = f"Measured on {head['date'][:10]}: {head['machine']}; {head['python']}; "
    machine += f"{head['servers'].partition(';')[0]}; {', '.join(head['peers'].split(', ')[:2])}."
    page = re.sub(r"(?m)^Measured on .*", machine, (ROOT / "docs/performance.md").read_text())
    *prose, end = TABLE.split(page)
    text = "".join(before + table for before, table in zip(prose, new, strict=True)) + end
    (into / "docs/performance.md").write_text(text)
    for name in ("README.md", "README.zh-CN.md"):
        (into / name).write_text(TABLE.sub(lambda old: headline(old[0]), (ROOT / name).read_text(), 1))
    for plot in FOLDER.glob("*.svg"):
        shutil.copy(plot, into / "docs")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.manual", description=__doc__)
    add = parser.add_argument
    add("--trial", action="store_true", help="install the peers, measure briefly, write to build/manual")
    add("--resume", action="store_true", help="keep the parts of a run that has failed or was interrupted")
    args = parser.parse_args()
    if not args.resume:
        shutil.rmtree(FOLDER, ignore_errors=True)
    FOLDER.mkdir(parents=True, exist_ok=True)
    for name in RUNS:
        if not (FOLDER / f"{name}.json").exists():
            started = time.monotonic()
            measure(name, args.trial)
            print(f"bench: {name} took {time.monotonic() - started:.0f} s", file=sys.stderr)
    write(FOLDER if args.trial else ROOT)


if __name__ == "__main__":
    main()
