"""Draws a plot: ``python draw.py FILE <data.json``. It needs the packages in pins/matplotlib.txt."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from itertools import cycle
from typing import Any

import numpy as np  # type: ignore[import-not-found]
from matplotlib import rc_context  # type: ignore[import-not-found]
from matplotlib.figure import Figure  # type: ignore[import-not-found]
from matplotlib.font_manager import FontProperties  # type: ignore[import-not-found]
from matplotlib.patches import Patch  # type: ignore[import-not-found]
from matplotlib.textpath import TextPath  # type: ignore[import-not-found]
from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter  # type: ignore[import-not-found]

TEXT_COLOUR, MUTED_COLOUR, GRID_COLOUR = "#1f2328", "#57606a", "#e7eaee"
BASELINE_COLOUR, REDBOLT_COLOURS, PEER_COLOURS = (
    "#8c959f",
    ("#c8452f", "#d98a00", "#c2409a"),
    ("#3b73b9", "#1b9e77", "#8256b0"),
)
STYLE = {
    "font.family": "DejaVu Sans",
    "font.size": 9.5,
    "text.color": TEXT_COLOUR,
    "axes.edgecolor": MUTED_COLOUR,
    "xtick.color": MUTED_COLOUR,
    "svg.hashsalt": "redbolt",
}
ROW_HEIGHT, HEADER_HEIGHT, FOOTER_HEIGHT, PANEL_GAP = 0.46, 0.95, 0.72, 0.9  # vertical sizes in inches
# These widths are in inches. A wider plot would be scaled down to fit the page, shrinking its labels.
PLOT_WIDTH, RIGHT_MARGIN = 3.7, 1.55
# The right edges of the median and ratio columns, as multiples of the plot width.
MEDIAN_X, RATIO_X = 1 + 0.8 / PLOT_WIDTH, 1 + 1.4 / PLOT_WIDTH
BAR_ROW, BAR_HEAD, BAR_LABEL, BAR_PLOT, MARGIN = 0.33, 0.6, 1.65, 2.35, 0.2  # bar chart sizes in inches
COLOUR_BY_KIND = {"ours": REDBOLT_COLOURS[0], "peer": PEER_COLOURS[0], "limit": "#6e7781"}
BINS = 220
BASELINE_ROW = "C baseline"


def colours(rows: Iterable[str]) -> dict[str, str]:
    """Return the colour of each row: warm ones for redbolt, cool ones for its peers."""
    ours, peers = cycle(REDBOLT_COLOURS), cycle(PEER_COLOURS)
    return {
        row: BASELINE_COLOUR
        if row.startswith(BASELINE_ROW)
        else next(ours if row.startswith(("redbolt", "with ", "async with ")) else peers)
        for row in rows
    }


def smoothed_histogram(log_us: Any, edges: Any) -> Any:
    """Return a smoothed histogram of ``log_us`` over the bin ``edges``, scaled so that its peak is 1."""
    counts, _ = np.histogram(log_us, edges)
    offsets = np.arange(-6, 7)
    kernel = np.exp(-0.5 * (offsets / 1.8) ** 2)
    smooth = np.convolve(counts, kernel, mode="same")
    return smooth / smooth.max()


def draw_panel(axes: Any, data: dict[str, Any]) -> None:
    """Draw each row's latency distribution on a logarithmic time axis, with the fastest row on top."""
    rows = sorted(data["rows"], key=lambda row: row["p50_us"])
    marks = [np.percentile(row["took_ns"], [0.1, 99, 99.9]) / 1e3 for row in rows]
    low = min(mark[0] for mark in marks) / 1.1
    high = max(mark[2] for mark in marks) * 1.15
    edges = np.linspace(np.log10(low), np.log10(high), BINS + 1)
    middles = 10 ** ((edges[1:] + edges[:-1]) / 2)
    transform = axes.get_yaxis_transform()
    row_colours = colours(row["row"] for row in rows)

    for number, (row, (_, p99, p999)) in enumerate(zip(rows, marks, strict=True)):
        base, colour = -number, row_colours[row["row"]]
        ours = colour in REDBOLT_COLOURS
        height = 0.8 * smoothed_histogram(np.log10(np.asarray(row["took_ns"]) / 1e3), edges)
        visible = height > 0.004
        axes.fill_between(
            middles, base, base + height, where=visible, color=colour, alpha=0.3, lw=0, zorder=3
        )
        axes.plot(middles[visible], base + height[visible], color=colour, lw=1.1, zorder=4)
        axes.plot([row["p50_us"]] * 2, [base, base + 0.84], color=colour, lw=2.2, zorder=5)
        axes.plot([row["p50_us"], p999], [base, base], color=colour, lw=0.9, zorder=4)
        axes.plot(p99, base, "|", color=colour, ms=9, mew=1.6, zorder=5)
        axes.plot(p999, base, "o", color=colour, ms=4, zorder=5)
        weight = "bold" if ours else "normal"
        text = {
            "transform": transform,
            "va": "center",
            "weight": weight,
            "color": colour if ours else TEXT_COLOUR,
        }
        axes.text(-0.015, base + 0.3, row["row"], ha="right", **text)
        axes.text(MEDIAN_X, base + 0.3, f"{row['p50_us']:,.1f}", ha="right", **text)
        axes.text(RATIO_X, base + 0.3, f"{row['ratio']:.2f}", ha="right", **text)
        if row["row"] == BASELINE_ROW:
            axes.axvline(row["p50_us"], color=BASELINE_COLOUR, lw=1.1, ls=(0, (5, 3)), zorder=2)

    note = {"transform": transform, "va": "center", "ha": "right", "size": 9, "color": MUTED_COLOUR}
    axes.text(MEDIAN_X, 1.12, "median µs", **note)
    axes.text(RATIO_X, 1.12, "vs. C", **note)
    axes.set_title(data["title"].partition(" (")[0], loc="left", x=0, pad=10, size=11, weight="bold")
    axes.set_xscale("log")
    axes.set_xlim(low, high)
    axes.set_ylim(-len(rows) + 0.75, 1.0)
    axes.set_yticks([])
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if high < 50 * low else (1, 3)))
    axes.xaxis.set_major_formatter(FuncFormatter(format_duration))
    axes.xaxis.set_minor_formatter(NullFormatter())
    axes.tick_params(length=3)
    axes.grid(axis="x", color=GRID_COLOUR, lw=0.8)
    axes.set_axisbelow(True)
    for side in ("left", "right", "top"):
        axes.spines[side].set_visible(False)


def format_duration(us: float, _: int) -> str:
    return f"{us / 1000:g} ms" if us >= 1000 else f"{us:g} µs"


def label_width(label: str) -> float:
    """Return the width of a row's name in inches."""
    font = FontProperties(family=STYLE["font.family"], weight="bold", size=STYLE["font.size"])
    return float(TextPath((0, 0), label, prop=font).get_extents().width) / 72


def machine(data: dict[str, Any]) -> str:
    return str(data["machine"]).rpartition(",")[0]  # drop the kernel version


def latency_figure(data: dict[str, Any]) -> Any:
    panels = data["panels"]
    left = max(label_width(row["row"]) for panel in panels for row in panel["rows"]) + 0.4
    total_width = left + PLOT_WIDTH + RIGHT_MARGIN
    heights = [ROW_HEIGHT * len(panel["rows"]) for panel in panels]
    total = HEADER_HEIGHT + sum(heights) + PANEL_GAP * (len(panels) - 1) + 0.55 + FOOTER_HEIGHT
    figure = Figure(figsize=(total_width, total))
    top = total - HEADER_HEIGHT - 0.25
    for panel, height in zip(panels, heights, strict=True):
        position = (left / total_width, (top - height) / total, PLOT_WIDTH / total_width, height / total)
        draw_panel(figure.add_axes(position), panel)
        top -= height + PANEL_GAP

    def add_text(text: str, inches: float, **style: Any) -> None:
        figure.text(0.025, 1 - inches / total, text, va="top", **style)

    add_text("Time to acquire and release an uncontended lock", 0.2, size=14, weight="bold")
    add_text(f"Further left is faster (log scale). Measured on {machine(data)}.", 0.55, color=MUTED_COLOUR)
    legend = (
        "The shapes show how often each duration occurred. Thick line: median. Bar: 99th percentile. "
        "Dot: 99.9th.\nThe C baseline is a program that sends the same commands and does nothing else."
    )
    add_text(legend, total - 0.5, size=9, color=MUTED_COLOUR)
    return figure


def sales_figure(data: dict[str, Any]) -> Any:
    """Draw the speed and the fairness of each row against the number of workers."""
    figure = Figure(figsize=(8.2, 5.0), layout="constrained")
    figure.get_layout_engine().set(rect=(0, 0, 1, 0.86), wspace=0.06)
    speed, fairness = figure.subplots(1, 2)
    for (row, colour), marker in zip(colours(data["curves"]).items(), "osP^Dv", strict=False):
        workers, sales, shares = zip(*data["curves"][row], strict=True)
        speed.plot(workers, sales, marker=marker, color=colour, lw=1.6, label=row)
        fairness.plot(workers, shares, marker=marker, color=colour, lw=1.6)
    speed.set(yscale="log", ylabel="sales per second (logarithmic scale)")
    speed.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    speed.yaxis.set_major_formatter("{x:,.0f}")
    fairness.set_ylim(-0.04, 1.04)
    fairness.yaxis.set_major_formatter("{x:.0%}")
    titles = "Speed", "Fairness: slowest worker ÷ fastest"
    for axes, title in zip((speed, fairness), titles, strict=True):
        axes.set_title(title, loc="left", size=10, weight="bold")
        axes.set(xscale="log", xlabel="worker processes (logarithmic scale)")
        axes.set_xticks(sorted({point[0] for points in data["curves"].values() for point in points}))
        axes.xaxis.set_major_formatter("{x:.0f}")
        axes.minorticks_off()
        axes.grid(color=GRID_COLOUR, lw=0.8)
        axes.spines[["right", "top"]].set_visible(False)
    figure.legend(loc="outside lower center", ncols=3, frameon=False)
    figure.text(0.01, 0.97, "Many workers sell one item", va="top", size=14, weight="bold")
    figure.text(0.01, 0.905, f"Higher is better. Measured on {machine(data)}.", va="top", color=MUTED_COLOUR)
    return figure


def draw_bars(axes: Any, data: dict[str, Any]) -> None:
    """Draw one panel of the overview: a label, a bar and a figure for each row."""
    for number, row in enumerate(data["rows"]):
        colour, length = COLOUR_BY_KIND[row["kind"]], row["length"]
        axes.barh(number, length, color=colour, height=0.66)
        if row["is_cut"]:
            for at in (0.3, 0.335):
                axes.plot([at, at + 0.035], [number + 0.4, number - 0.4], color="white", lw=2.4)

        style = {"color": colour, "weight": "bold"} if row["kind"] == "ours" else {}
        axes.text(-0.03, number, row["label"], ha="right", va="center", size=8.5, linespacing=1, **style)
        if length > 0.52:  # the text would not fit to the right of the bar
            axes.text(length - 0.02, number, row["text"], ha="right", va="center_baseline", color="white")
        else:
            axes.text(length + 0.02, number, row["text"], va="center_baseline")

    axes.set(xlim=(0, 1), ylim=(len(data["rows"]) - 0.5, -0.5))
    axes.set_axis_off()


def overview_figure(data: dict[str, Any]) -> Any:
    """Draw the main sections of ``make bench`` as bar charts in two columns."""
    lines = [data["bars"][start : start + 2] for start in range(0, len(data["bars"]), 2)]
    heights = [BAR_HEAD + BAR_ROW * max(len(panel["rows"]) for panel in line) for line in lines]
    total_width, total = 2 * (BAR_LABEL + BAR_PLOT + MARGIN) + MARGIN, sum(heights) + 1.15
    # A white background stays legible on dark pages.
    figure = Figure(figsize=(total_width, total), facecolor="white")

    def add_text(text: str, left: float, top: float, **style: Any) -> None:
        figure.text(left / total_width, 1 - top / total, text, va="top", **style)

    top = 0.42
    for line, height in zip(lines, heights, strict=True):
        for column, panel in enumerate(line):
            left = MARGIN + column * (total_width - MARGIN) / 2
            add_text(panel["title"], left, top + 0.18, size=10.5, weight="bold")
            add_text(panel["note"], left, top + 0.39, size=9, color=MUTED_COLOUR)
            rows = BAR_ROW * len(panel["rows"])
            position = (left + BAR_LABEL) / total_width, 1 - (top + BAR_HEAD + rows) / total
            draw_bars(figure.add_axes((*position, BAR_PLOT / total_width, rows / total)), panel)
        top += height

    names = {"ours": "redbolt", "peer": "alternatives", "limit": "the bare commands, sent from C"}
    key = [Patch(color=COLOUR_BY_KIND[kind], label=name) for kind, name in names.items()]
    figure.legend(handles=key, loc="upper center", ncols=3, frameon=False, fontsize=10.5)
    foot = (
        "Shorter is better, except for sales. A broken bar is truncated. "
        "+RTT: round-trip time added by a local proxy.\n"
        f"Fair: sales of the slowest process ÷ those of the fastest. Measured on {machine(data)}."
    )
    add_text(foot, MARGIN, top + 0.2, size=8.5, color=MUTED_COLOUR, linespacing=1.5)
    return figure


def main(file: str) -> None:
    data = json.load(sys.stdin)
    with rc_context(STYLE):
        make = overview_figure if "bars" in data else sales_figure if "curves" in data else latency_figure
        figure = make(data)
        figure.savefig(file, metadata={"Date": None} if file.endswith(".svg") else None, dpi=110)


if __name__ == "__main__":
    main(*sys.argv[1:])
