"""Statistics for ``python -m bench stock``: per-run figures, aggregates over all passes, and targets."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from statistics import fmean, median
from typing import Any

from bench.cycles.scenarios import Result
from bench.harness.runner import percentile, summary

__all__ = ["evaluate", "figures", "outage_figures", "targets"]

Runs = Sequence[Result]
RunSize = tuple[int, int, int]
"""The numbers of contenders, processes and servers."""

AGGREGATORS: Mapping[str, Callable[[list[Any]], float]] = {
    **dict.fromkeys(("deductions", "median", "uneven", "uneven_half", "uneven_times", "tries"), median),
    **dict.fromkeys(("starved", "max", "wait_p99_ms", "gap_ms"), max),
    **dict.fromkeys(("gave_up", "oversold", "unsold", "unreleased"), sum),
    "process_share": min,
}
NODE_TIMEOUT_MS = 50
"""RedLock's default per-server timeout, in milliseconds."""
PEER = "python-redis-lock"
MIN_CONTENDED_THROUGHPUT: Mapping[RunSize, float] = {(100, 1, 1): 0.85, (100, 1, 5): 0.95, (100, 4, 5): 0.75}
"""The minimum throughput under contention, as a fraction of a single contender's throughput."""


def _max_to_median(values: Sequence[int]) -> float:
    median_value = median(values)
    return max(values) / median_value if median_value else math.inf


def _sale_times(replies: Runs) -> list[int]:
    return sorted(ns for reply in replies for stats in reply["tallies"] for ns in stats.sold_ns)


def figures(replies: Runs, start_ns: int, work: int, left: int, even: bool) -> Result:
    """Compute one run's statistics from the worker replies and the remaining stock, ``left``."""
    all_stats = [stats for reply in replies for stats in reply["tallies"]]
    sales, counts = _sale_times(replies), [len(stats.sold_ns) for stats in all_stats]
    waits = sorted(ns for stats in all_stats for ns in stats.wait_ns)
    half_ns = sales[(len(sales) - 1) // 2] if sales else 0
    result: Result = {
        "contenders": len(all_stats),
        "deductions": len(sales) / (sales[-1] - start_ns) * 1e9 if sales else 0.0,
        "oversold": len(sales) - (work - left),
        "unsold": left,
        "starved": counts.count(0),
        "median": median(counts),
        "max": max(counts),
        "uneven": _max_to_median(counts),
        "uneven_half": _max_to_median([bisect_right(stats.sold_ns, half_ns) for stats in all_stats]),
        "wait_p99_ms": percentile(waits, 99) / 1e6 if waits else 0.0,
        "gave_up": sum(stats.gave_up for stats in all_stats),
        "unreleased": sum(stats.unreleased for stats in all_stats),
        "notes": sorted({note for reply in replies for note in reply["notes"]}),
    }
    if even:
        took_ns = [stats.sold_ns[-1] - start_ns for stats in all_stats if stats.sold_ns]
        result["uneven_times"] = math.inf if result["starved"] else _max_to_median(took_ns)
    if len(replies) > 1:
        shares = [fmean(len(stats.sold_ns) for stats in reply["tallies"]) for reply in replies]
        result["process_share"] = min(shares) / max(shares) if sales else 0.0
    if grants := sum(reply["grants"] for reply in replies):
        result["tries"] = sum(reply["tries"] for reply in replies) / grants
    return result


def outage_figures(replies: Runs, stopped_ns: tuple[int, int] | None, start_ns: int, limit_ns: int) -> Result:
    """Return the longest gap between sales, starting at the last sale before a server was stopped.

    Args:
        stopped_ns: the times before and after the node was stopped; None if the run ended before.
        limit_ns: the deadline, if the run timed out with stock left; it then counts as a final sale.
    """
    sales = _sale_times(replies)
    before_ns, after_ns = stopped_ns or (start_ns, math.inf)
    times = [start_ns, *sales][bisect_right(sales, before_ns) :]
    times.append(max(limit_ns, times[-1]))
    gap_ns = max(later - earlier for earlier, later in pairwise(times))
    return {"gap_ms": gap_ns / 1e6, "stalled": max(sales, default=0) <= after_ns}


def _rate_ratios(runs: Runs, others: Runs, key: str = "deductions") -> list[float]:
    """Return the rate ratio for each pass, or an empty list if ``others`` lacks a rate in any pass."""
    if not others or not all(other[key] for other in others):
        return []
    return [run["deductions"] / other[key] for run, other in zip(runs, others, strict=True)]


def evaluate(runs: Runs, alone: Runs, locked: bool) -> Result:
    """Aggregate a row's runs into one result. ``alone`` holds the single-contender runs to compare with."""
    keys = [key for key in AGGREGATORS if all(key in run for run in runs)]
    # Contenders without a lock stop early by design, so their fairness statistics would be meaningless.
    row: Result = {
        key: AGGREGATORS[key]([run[key] for run in runs])
        for key in (keys if locked else ("deductions", "oversold"))
    }
    if speeds := _rate_ratios(runs, runs, "cycles"):
        row["baseline"] = summary(speeds)
    if not locked:
        is_invalid = runs[0]["contenders"] > 1 and row["oversold"] <= 0
        note = "**nothing oversold: the contenders were never there at the same time**"
        return row | {"wrong": is_invalid, "notes": [note] if is_invalid else []}
    if speeds := _rate_ratios(runs, alone):
        row["alone"] = summary(speeds)
    is_invalid = any(run["oversold"] for run in runs)
    notes = {
        "**in a pass nothing was sold after the node had stopped**": any(run.get("stalled") for run in runs),
        "**sold what was not there**": is_invalid,
        f"time was over with {row['unsold']:,} unsold": row["unsold"],
        f"{row['unreleased']:,} releases failed": row["unreleased"],
        **{note: True for run in runs for note in run["notes"]},
    }
    return row | {"wrong": is_invalid, "notes": [note for note, applies in notes.items() if applies]}


def targets(
    options: Mapping[str, Any], size: RunSize, runs: Runs, others: Mapping[str, Runs]
) -> Iterator[Result]:
    """Check a redbolt row against its performance targets, and yield the result of each check.

    ``others`` maps each library name to its runs, and "alone" to the single-contender runs.
    """

    def median_of(key: str) -> float:
        return float(median(run[key] for run in runs))

    if "gap_ms" in runs[0]:
        yield _at_most(3 * NODE_TIMEOUT_MS, "longest gap ms", median_of("gap_ms"))
        return
    if options.get("engine") != "native" or not options.get("local_queue", True):
        return
    if options.get("transactions"):  # the throughput targets for transactions are in `bench.usage.sales`
        even = "uneven_times" in runs[0]
        if size == (100, 4, 1) and not even:  # with --even, all processes sell equally by design
            yield _at_least(0.6, "processes min/max", median_of("process_share"))
        if size == (100, 1, 1) and even:
            yield _at_most(1.1, "time max/median", median_of("uneven_times"))
        return
    if size in MIN_CONTENDED_THROUGHPUT and (speeds := _rate_ratios(runs, others["alone"])):
        yield _at_least(MIN_CONTENDED_THROUGHPUT[size], "x alone", median(speeds))
    if size[:2] == (100, 1):
        yield _at_most(1.1, "at half-way", median_of("uneven_half"))
    if size == (100, 4, 5):
        yield _at_most(120, "p99 wait ms", median_of("wait_p99_ms"))
        yield _at_least(0.6, "processes min/max", median_of("process_share"))
    if size == (100, 10, 1) and (speeds := _rate_ratios(runs, others.get(PEER, ()))):
        yield _at_least(3, f"x {PEER}", median(speeds))
    if size in ((100, 4, 5), (100, 10, 1)):
        yield _at_most(0, "starved", max(run["starved"] for run in runs))


def _at_least(bound: float, metric: str, measured: float) -> Result:
    return {"target": f"{metric} >= {bound:g}", "measured": measured, "met": measured >= bound}


def _at_most(bound: float, metric: str, measured: float) -> Result:
    return {"target": f"{metric} <= {bound:g}", "measured": measured, "met": measured <= bound}
