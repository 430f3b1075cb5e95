"""Builds the README's speed table and plot from the results of ``python -m bench overview --json``."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from bench.harness.patching import INSTALLED

__all__ = ["MAX_BAR_RATIO", "PANELS", "README_PANELS", "SPEED_TABLE", "panels", "section", "with_figures"]

Results = Mapping[str, Any]

LOOPBACK_REDLOCK = "Uncontended RedLock on 5 servers, on loopback"
REMOTE_REDLOCK = "Uncontended RedLock on 5 servers, +0.5"
LOOPBACK_LOCK, REMOTE_LOCK = "Uncontended lock, on loopback", "Uncontended lock, +0.5"
CONTENDED = "Contended lock"
LOCK_SALES = "Sales per second under a lock"
LOOPBACK_SALES = "Sales per second on loopback"
CATALOGUE_SALES = "Sales per second of 1,000 items"
REDLOCK_SALES = "Sales per second under a RedLock"
STOCK_SALES = "Sales per second without a lock"
REDIS_PY_FAST_POLL = "redis-py, sleep=0.005"

SPEED_TABLE = re.compile(r"(?m)(?<=^\|---\|---\|--:\|--:\|--:\|\n)(?:\|.*\n)+")
"""Matches the rows of a README's speed table. The first cell is a label, and the rest are figures."""
MAX_BAR_RATIO = 8
"""A bar is truncated at this multiple of the shortest bar in its panel."""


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


def with_figures(readme: str, results: Results) -> str:
    """Return a README, in any language, with new figures in its table of speeds."""
    [old] = SPEED_TABLE.findall(readme)
    loopback, remote = _round_trip(results, LOOPBACK_LOCK), _round_trip(results, REMOTE_LOCK)
    figures = [
        (remote, _uncontended_cells(results, REMOTE_REDLOCK, "redlock-py", "RedLock")),
        (loopback, _uncontended_cells(results, LOOPBACK_LOCK, "redis-py", "Lock")),
        (remote, _uncontended_cells(results, REMOTE_LOCK, "redis-py", "Lock")),
        (loopback, _uncontended_cells(results, LOOPBACK_LOCK, "redis-py", INSTALLED)),
        (remote, _uncontended_cells(results, REMOTE_LOCK, "redis-py", INSTALLED)),
        (remote, _contended_cells(results)),
        (loopback, _lock_sales_cells(results, LOOPBACK_SALES, "redis-py", "Lock")),
        (remote, _lock_sales_cells(results, LOCK_SALES, "redis-py", "Lock")),
        (loopback, _lock_sales_cells(results, LOOPBACK_SALES, "redis-py", INSTALLED)),
        (remote, _lock_sales_cells(results, LOCK_SALES, "redis-py", INSTALLED)),
        (remote, _lock_sales_cells(results, CATALOGUE_SALES, "redis-py", INSTALLED)),
        (remote, _lock_sales_cells(results, REDLOCK_SALES, "redlock-py", "RedLock")),
        (remote, _sales_cells(results, STOCK_SALES, "Lua script", "Stock.take")),
    ]

    new = ""
    for row, (round_trip, cells) in zip(old.splitlines(), figures, strict=True):
        case = row.split("|")[1].strip()
        new += f"| {' | '.join([case, round_trip, *cells])} |\n"
    return readme.replace(old, new)


def _values(results: Results, title: str) -> dict[str, float]:
    return {row["name"]: row["value"] for row in section(results, title)["rows"]}


def _round_trip(results: Results, title: str) -> str:
    """Return the measured round-trip time. The C baseline makes two round trips, and does nothing else."""
    return f"{_values(results, title)['C baseline'] / 2:,.0f} µs"


def _format_speedups(*ratios: float) -> str:
    return "<br>".join(f"{ratio:.0f}x" if ratio >= 10 else f"{ratio:.1f}x" for ratio in ratios)


def _uncontended_cells(results: Results, title: str, peer: str, ours: str) -> tuple[str, str, str]:
    times = _values(results, title)
    return (
        f"{peer}: {times[peer]:,.0f} µs",
        f"{times[ours]:,.0f} µs",
        _format_speedups(times[peer] / times[ours]),
    )


def _contended_cells(results: Results) -> tuple[str, str, str]:
    waits = _values(results, CONTENDED)
    default, tuned, ours = waits["redis-py"], waits[REDIS_PY_FAST_POLL], waits["Lock"]
    peers = f"redis-py: {default:,.0f} ms<br>`sleep=0.005`: {tuned:,.0f} ms"
    return peers, f"{ours:,.0f} ms", _format_speedups(default / ours, tuned / ours)


def _sales_cells(results: Results, title: str, peer: str, ours: str) -> tuple[str, str, str]:
    rates = _values(results, title)
    # In a trial run, the slices can be too short for the peer to sell anything.
    gain = _format_speedups(rates[ours] / rates[peer]) if rates[peer] else "n/a"
    return f"{peer}: {rates[peer]:,.0f}", f"{rates[ours]:,.0f}", gain


def _lock_sales_cells(results: Results, title: str, peer: str, ours: str) -> tuple[str, str, str]:
    """Return the cells of a sales row, with each lock's fairness or p99 wait in parentheses."""
    rows = section(results, title)["rows"]
    details = {
        row["name"]: row["text"].partition("; ")[2].removesuffix(" fair").removeprefix("p99 ") for row in rows
    }
    peer_sales, our_sales, gain = _sales_cells(results, title, peer, ours)
    return f"{peer_sales} ({details[peer]})", f"{our_sales} ({details[ours]})", gain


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
