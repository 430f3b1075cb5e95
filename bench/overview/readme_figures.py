"""Builds the README's tables and plots from the JSON results of ``bench overview`` and ``bench workers``."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any, NamedTuple

from bench.harness.patching import INSTALLED
from bench.workers.shop import LUA_WITH_WAIT, REDIS_PY, REDIS_PY_WITH_WAIT

__all__ = [
    "FIGURE_TABLE",
    "MAX_BAR_RATIO",
    "PANELS",
    "README_PANELS",
    "Comparison",
    "cells",
    "comparisons",
    "panels",
    "readme_table",
    "section",
    "with_figures",
]

Results = Mapping[str, Any]
Runs = Sequence[float]
"""The values of one figure, one for each run."""

LOOPBACK_REDLOCK = "Uncontended RedLock on 5 servers, on loopback"
REMOTE_REDLOCK = "Uncontended RedLock on 5 servers, +0.5"
LOOPBACK_LOCK, REMOTE_LOCK = "Uncontended lock, on loopback", "Uncontended lock, +0.5"
CONTENDED = "Contended lock"
LOCK_SALES = "Sales per second under a lock"
LOOPBACK_SALES = "Sales per second on loopback"
CATALOGUE_SALES = "Sales per second of 1,000 items"
REDLOCK_SALES = "Sales per second under a RedLock"
STOCK_SALES = "Sales per second without a lock"
REPLICA_LOCK = "With a replica, {}: time to acquire"
REPLICA_TRANSACTION = "With a replica, {}: sales per second under a lock"
REPLICA_STOCK = "With a replica, {}: sales per second with an order id"
WITH_RTT, ON_LOOPBACK = "+0.5 ms RTT", "on loopback"
GUNICORN, RUSH = "32 gunicorn", "a rush"

FIGURE_TABLE = re.compile(r"(?m)^\|.*\n\|---(?:\|--:)+\|\n(?:\|.*\n)+")
"""Matches a table whose rows have a label, followed by figures in right-aligned columns."""
MAX_SPREAD = 1.2
"""A figure is shown as a range if its highest ratio to the alternative exceeds the lowest by this factor."""
MAX_BAR_RATIO = 8
"""A bar is truncated at this multiple of the shortest bar in its panel."""


class Comparison(NamedTuple):
    """One row of a table. The first column is the alternative, and the others are redbolt's.

    One of redbolt's columns is empty if it cannot do what the row measures.
    """

    columns: Sequence[Runs]
    more_is_better: bool = False
    unit: str = ""
    decimals: int = 0


class Panel(NamedTuple):
    """One bar chart in the plot. It shows the rows of ``section`` whose names match the regex ``rows``."""

    section: str
    title: str
    note: str
    rows: str = ".*"


PANELS = (
    Panel(REMOTE_REDLOCK, "Uncontended RedLock, 5 servers, +0.5 ms RTT", "Time to acquire and release"),
    Panel(LOOPBACK_REDLOCK, "The same on loopback", "Time to acquire and release", "redlock-py|RedLock"),
    Panel(REMOTE_LOCK, "Uncontended lock, +0.5 ms RTT", "Time to acquire and release"),
    Panel(LOOPBACK_LOCK, "The same on loopback", "Time to acquire and release"),
    Panel("Workers that", "One lock every 3 seconds, +0.5 ms RTT", "Time to acquire and release"),
    Panel("ReentrantLock", "ReentrantLock, +0.5 ms RTT", "Time for ten nested blocks"),
    Panel(LOCK_SALES, "Sales under a lock, +0.5 ms RTT", "Per second, 16 processes; longer is better"),
    Panel(LOOPBACK_SALES, "The same on loopback", "Per second, 16 processes; longer is better"),
    Panel(
        CATALOGUE_SALES, "Sales of 1,000 items, +0.5 ms RTT", "Per second, 32 processes; with the p99 wait"
    ),
    Panel(CONTENDED, "Contended lock, +0.5 ms RTT", "Wait time, 99th percentile"),
    Panel(REDLOCK_SALES, "Sales under a RedLock, +0.5 ms RTT", "Per second, 16 processes, 5 servers"),
    Panel(STOCK_SALES, "Sales without a lock, +0.5 ms RTT", "Per second, 16 processes; both use order ids"),
)
README_PANELS = tuple(
    panel
    for title in (REMOTE_LOCK, CONTENDED, LOCK_SALES, LOOPBACK_SALES, CATALOGUE_SALES)
    for panel in PANELS
    if panel.section == title
)
"""The README shows only a plain lock, which a newcomer starts with. docs/performance.md has all panels."""


def section(results: Results, title: str) -> Mapping[str, Any]:
    """Return the section whose title starts with ``title``."""
    [found] = (each for each in results["sections"] if each["title"].startswith(title))
    return found


def comparisons(overviews: Sequence[Results], gunicorn: Results, gevent: Results) -> list[list[Comparison]]:
    """Return the rows of each table that opens docs/performance.md, in their order.

    Args:
        overviews: several runs of ``bench overview``.
        gunicorn: one run of ``bench workers``. Each of its passes counts as a run.
        gevent: that column of ``bench features``. Its passes count as runs too.
    """

    def overview(title: str, *names: str) -> list[Runs]:
        return [[_value(results, title, name) for results in overviews] for name in names]

    def workers(title: str, figure: str) -> list[Runs]:
        [table] = (each for each in gunicorn["scenarios"] if each["title"].startswith(title))
        rows = {row["row"]: row for row in table["rows"]}
        return [[one[figure] for one in rows[name]["per_pass"]] for name in (REDIS_PY, INSTALLED, "Lock")]

    locks = "redis-py", INSTALLED, "Lock"
    redlocks = "redlock-py", "RedLock"
    peer_with_replica, lock_with_replica = overview(REPLICA_LOCK.format(WITH_RTT), REDIS_PY_WITH_WAIT, "Lock")
    one_server = [
        Comparison(overview(LOOPBACK_LOCK, *locks), unit=" µs"),
        Comparison([gevent["Lock"]["peer_us"], gevent[INSTALLED]["us"], gevent["Lock"]["us"]], unit=" µs"),
        Comparison(overview(REMOTE_LOCK, *locks), unit=" µs"),
        Comparison([peer_with_replica, [], lock_with_replica], unit=" µs"),
        Comparison(overview(CATALOGUE_SALES, *locks), more_is_better=True),
        Comparison(overview(LOCK_SALES, *locks), more_is_better=True),
        Comparison(overview(LOOPBACK_SALES, *locks), more_is_better=True),
    ]
    behind_gunicorn = [
        Comparison(workers(RUSH, "wait_p99_ms"), unit=" ms"),
        Comparison(workers(RUSH, "timeouts")),
        Comparison(workers(RUSH, "sales"), more_is_better=True),
        Comparison(workers(RUSH, "requests"), decimals=1),
        Comparison(workers(GUNICORN, "sales"), more_is_better=True),
    ]
    five_servers = [
        Comparison(overview(REMOTE_REDLOCK, *redlocks), unit=" µs"),
        Comparison(overview(REDLOCK_SALES, *redlocks), more_is_better=True),
    ]
    hot_item = [
        Comparison(overview(LOCK_SALES, "redis-py", "transaction"), more_is_better=True),
        Comparison(overview(STOCK_SALES, "Lua script", "Stock.take"), more_is_better=True),
    ]
    replicated_sales = [
        Comparison(overview(title.format(network), *names), more_is_better=True)
        for title, *names in (
            (REPLICA_TRANSACTION, REDIS_PY_WITH_WAIT, "transaction"),
            (REPLICA_STOCK, LUA_WITH_WAIT, "Stock.take"),
        )
        for network in (WITH_RTT, ON_LOOPBACK)
    ]
    return [one_server, behind_gunicorn, five_servers, hot_item, replicated_sales]


def readme_table(tables: Sequence[Sequence[Comparison]]) -> list[Comparison]:
    """Return the rows of the README's only table of figures: those that compare locks on one server."""
    one_server, behind_gunicorn, *_ = tables
    return [*one_server, *behind_gunicorn]


def _value(results: Results, title: str, name: str) -> float:
    [row] = (each for each in section(results, title)["rows"] if each["name"] == name)
    return float(row["value"])


def with_figures(page: str, tables: Sequence[Sequence[Comparison]]) -> str:
    """Return a page, in any language, with new figures in its tables. Headings and labels stay."""
    for old, rows in zip(FIGURE_TABLE.findall(page), tables, strict=True):
        head, rule, *old_lines = old.splitlines()
        lines = [head, rule]
        for line, row in zip(old_lines, rows, strict=True):
            label = line.split("|")[1].strip()
            lines.append(f"| {' | '.join([label, *cells(row)])} |")
        page = page.replace(old, "\n".join(lines) + "\n")
    return page


def cells(row: Comparison) -> list[str]:
    """Return each column's median, or its range if the runs disagree.

    The best median is bold, unless a range makes its cell overlap one with a worse median.
    """
    measured = iter(_measured_cells(row._replace(columns=[runs for runs in row.columns if runs])))
    return [next(measured) if runs else "n/a" for runs in row.columns]


def _measured_cells(row: Comparison) -> list[str]:
    alternative, *ours = row.columns
    unstable = [_is_unstable(runs, alternative) for runs in ours]
    # Either side of a ratio can make it vary, so the alternative shows its range too.
    shows_range = [any(unstable), *unstable]

    # Compare rounded figures, so that cells that read the same are both bold.
    medians = [round(median(runs), row.decimals) for runs in row.columns]
    best = max(medians) if row.more_is_better else min(medians)

    spans = [
        (min(runs), max(runs)) if is_range else (middle, middle)
        for runs, middle, is_range in zip(row.columns, medians, shows_range, strict=True)
    ]
    worse_spans = [span for span, middle in zip(spans, medians, strict=True) if middle != best]

    texts = []
    for (low, high), middle in zip(spans, medians, strict=True):
        first, last = (f"{value:,.{row.decimals}f}" for value in (low, high))
        text = (first if first == last else f"{first}\N{EN DASH}{last}") + row.unit
        overlaps = any(low <= other_high and other_low <= high for other_low, other_high in worse_spans)
        texts.append(f"**{text}**" if middle == best and not overlaps else text)
    return texts


def _is_unstable(ours: Runs, alternative: Runs) -> bool:
    """Return whether the ratio of two figures differs by more than `MAX_SPREAD` between runs."""
    if 0 in alternative:
        return True  # such a run has no ratio, so a median could hide any difference
    ratios = [own / other for own, other in zip(ours, alternative, strict=True)]
    return max(ratios) > MAX_SPREAD * min(ratios)


def panels(results: Results, shown: Sequence[Panel] = PANELS) -> list[dict[str, Any]]:
    """Return the plot's panels in the input format of ``bench/harness/draw.py``."""
    return [{"title": panel.title, "note": panel.note, "rows": _bars(results, panel)} for panel in shown]


def _bars(results: Results, panel: Panel) -> list[dict[str, Any]]:
    """Return a bar for each row that has run. Its length is a fraction of the panel's width."""
    rows = section(results, panel.section)["rows"]
    shown = [row for row in rows if row["value"] and re.fullmatch(panel.rows, row["name"])]
    values = [row["value"] for row in shown]
    full_width = min(max(values, default=0), MAX_BAR_RATIO * min(values, default=0))

    return [
        {
            "label": _label(row),
            "kind": row["kind"],
            "text": _bar_text(row),
            "length": min(row["value"] / full_width, 1),
            "is_cut": row["value"] > full_width,
        }
        for row in shown
    ]


def _bar_text(row: Mapping[str, Any]) -> str:
    """Return a row's figures, short enough for its bar. Of the waits, only the p99 is shown, unlabelled."""
    return str(row["text"]).rpartition(" / ")[2].replace("p99 ", "").replace(" us", " µs")


def _label(row: Mapping[str, Any]) -> str:
    name = row["name"].replace(", ", ",\n")
    if re.match(r"\w+=", name):  # a name such as "confirm_reentry=False" needs a line of its own
        return f"redbolt,\n{name}"
    return f"redbolt {name.removeprefix('after ')}" if row["kind"] == "ours" else name
