"""Result types for the benchmark overview, and their rendering in the terminal."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import mean, stdev
from typing import Literal

from rich.bar import Bar
from rich.console import Console
from rich.table import Table
from rich.text import Text

__all__ = ["Row", "Section", "draw", "verdict"]

WIDTH = 100
MIN_SIGNIFICANT_RATIO = 1.05  # two results whose ratio is below this count as equal
NOISE_STANDARD_ERRORS = 3  # a difference within this many standard errors counts as noise
# Results that differ by more than this factor are never reported as equal, even in a noisy run.
MAX_TIE_RATIO = 1.15
COLOURS = {"ours": "green", "peer": "blue", "limit": "white"}


@dataclass
class Row:
    """One result. ``value`` sets the bar length; if it is None, ``text`` says why the row did not run."""

    name: str
    kind: Literal["ours", "peer", "limit"]
    value: float | None
    text: str
    per_pass: Sequence[float] = ()
    """The value in each pass, or 0 if a pass has no result. It shows how noisy the run was."""


@dataclass
class Section:
    """Rows that were measured in one interleaved run. The first "peer" row is the most common alternative."""

    title: str
    rows: list[Row] = field(default_factory=list)
    more_is_better: bool = False
    compares_options: bool = False
    """Whether the section compares redbolt options only. If so, the first row is the reference."""


def verdict(section: Section, row: Row) -> str:
    """Return a short text that compares a redbolt row with the other libraries.

    If any library beats redbolt, the text names the best one. Otherwise it compares with the first library.
    """
    others = [each for each in section.rows if each.kind == "peer"]
    peers = [each for each in (section.rows[:1] if section.compares_options else others) if each.value]
    if row.kind != "ours" or not row.value or not peers or row in peers:
        return ""

    def speedup_over(peer: Row) -> float:
        assert row.value and peer.value  # noqa: PT018
        return row.value / peer.value if section.more_is_better else peer.value / row.value

    distinct = [peer for peer in peers if not _is_noise(row, peer)]
    if better := [peer for peer in distinct if speedup_over(peer) < 1]:
        return f"loses to {min(better, key=speedup_over).name}"

    first, speedup = peers[0], speedup_over(peers[0])
    if first in distinct:
        return f"{speedup:.1f} x {first.name}"
    if max(speedup, 1 / speedup) <= MAX_TIE_RATIO:
        return f"about equal to {first.name}"
    return f"noisy: {speedup:.1f} x {first.name}"


def _is_noise(row: Row, peer: Row) -> bool:
    """Return whether the difference between two rows is too small or too variable to be significant."""
    assert row.value and peer.value  # noqa: PT018
    larger, smaller = (row, peer) if row.value > peer.value else (peer, row)
    if 1 / MIN_SIGNIFICANT_RATIO < row.value / peer.value < MIN_SIGNIFICANT_RATIO:
        return True

    pairs = zip(larger.per_pass, smaller.per_pass, strict=True)
    gaps = [math.log(above / below) for above, below in pairs if above and below]
    return len(gaps) > 1 and mean(gaps) <= NOISE_STANDARD_ERRORS * stdev(gaps) / math.sqrt(len(gaps))


def draw(console: Console, header: Sequence[str], sections: Sequence[Section], footer: str) -> None:
    """Print the whole screen."""
    for line in header:
        console.print(Text(line), no_wrap=True, overflow="ellipsis")
    for section in sections:
        console.print()
        console.print(Text(section.title, "bold"), no_wrap=True, overflow="ellipsis")
        if section.rows:
            console.print(_table(section, supports_unicode=not console.options.ascii_only))
    console.print()
    console.print(Text(footer), no_wrap=True, overflow="ellipsis")


def _table(section: Section, supports_unicode: bool) -> Table:
    table = Table.grid(padding=(0, 1, 0, 0))
    for width in 32, 13, 20, 31:
        table.add_column(
            width=width, no_wrap=True, justify="right" if width == 20 else "left", overflow="crop"
        )

    longest = max(row.value or 0 for row in section.rows)
    for row in section.rows:
        share = max(row.value / longest, 0.01) if row.value else 0
        bar = (
            Bar(1, 0, share, color=COLOURS[row.kind])
            if supports_unicode
            else Text("#" * max(round(13 * share), share > 0))
        )
        comparison = verdict(section, row)
        figure, remark = ("not run", row.text) if row.value is None else (row.text, comparison)
        table.add_row(
            Text(f"  {row.name}"),
            bar,
            Text(figure),
            Text(f" {remark}", "red" if "loses" in comparison else ""),
        )
    return table
