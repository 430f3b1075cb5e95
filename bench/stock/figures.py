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

__all__ = ["figures", "judge", "outage", "targets"]

Runs = Sequence[Result]
Shape = tuple[int, int, int]
"""The numbers of contenders, processes and servers."""

OVER_PASSES: Mapping[str, Callable[[list[Any]], float]] = {
    **dict.fromkeys(("deductions", "median", "uneven", "uneven_half", "uneven_times", "tries"), median),
    **dict.fromkeys(("starved", "max", "wait_p99_ms", "gap_ms"), max),
    **dict.fromkeys(("gave_up", "oversold", "unsold", "unreleased"), sum),
    "process_share": min,
}
NODE_TIMEOUT_MS = 50
"""RedLock's default per-server timeout, in milliseconds."""
PEER = "python-redis-lock"
ALONE: Mapping[Shape, float] = {(100, 1, 1): 0.85, (100, 1, 5): 0.95, (100, 4, 5): 0.75}
"""The minimum throughput under contention, as a fraction of a single contender's throughput."""


def _unevenness(values: Sequence[int]) -> float:
    middle = median(values)
    return max(values) / middle if middle else math.inf


def _sales(replies: Runs) -> list[int]:
    return sorted(ns for reply in replies for tally in reply["tallies"] for ns in tally.sold_ns)


def figures(replies: Runs, start_ns: int, work: int, left: int, even: bool) -> Result:
    """Compute one run's statistics from the worker replies and the remaining stock, ``left``."""
    tallies = [tally for reply in replies for tally in reply["tallies"]]
    sales, counts = _sales(replies), [len(tally.sold_ns) for tally in tallies]
    waits = sorted(ns for tally in tallies for ns in tally.wait_ns)
    half_ns = sales[(len(sales) - 1) // 2] if sales else 0
    result: Result = {
        "contenders": len(tallies),
        "deductions": len(sales) / (sales[-1] - start_ns) * 1e9 if sales else 0.0,
        "oversold": len(sales) - (work - left),
        "unsold": left,
        "starved": counts.count(0),
        "median": median(counts),
        "max": max(counts),
        "uneven": _unevenness(counts),
        "uneven_half": _unevenness([bisect_right(tally.sold_ns, half_ns) for tally in tallies]),
        "wait_p99_ms": percentile(waits, 99) / 1e6 if waits else 0.0,
        "gave_up": sum(tally.gave_up for tally in tallies),
        "unreleased": sum(tally.unreleased for tally in tallies),
        "notes": sorted({note for reply in replies for note in reply["notes"]}),
    }
    if even:
        took_ns = [tally.sold_ns[-1] - start_ns for tally in tallies if tally.sold_ns]
        result["uneven_times"] = math.inf if result["starved"] else _unevenness(took_ns)
    if len(replies) > 1:
        shares = [fmean(len(tally.sold_ns) for tally in reply["tallies"]) for reply in replies]
        result["process_share"] = min(shares) / max(shares) if sales else 0.0
    if grants := sum(reply["grants"] for reply in replies):
        result["tries"] = sum(reply["tries"] for reply in replies) / grants
    return result


def outage(replies: Runs, stopped_ns: tuple[int, int] | None, start_ns: int, limit_ns: int) -> Result:
    """Return the longest gap between sales, starting at the last sale before a server was stopped.

    Args:
        stopped_ns: the times before and after the node was stopped; None if the run ended before.
        limit_ns: the deadline, if the run timed out with stock left; it then counts as a final sale.
    """
    sales = _sales(replies)
    before_ns, after_ns = stopped_ns or (start_ns, math.inf)
    moments = [start_ns, *sales][bisect_right(sales, before_ns) :]
    moments.append(max(limit_ns, moments[-1]))
    gap_ns = max(later - earlier for earlier, later in pairwise(moments))
    return {"gap_ms": gap_ns / 1e6, "stalled": max(sales, default=0) <= after_ns}


def _speeds(runs: Runs, others: Runs, key: str = "deductions") -> list[float]:
    """Return the rate ratio for each pass, or an empty list if ``others`` lacks a rate in any pass."""
    if not others or not all(other[key] for other in others):
        return []
    return [run["deductions"] / other[key] for run, other in zip(runs, others, strict=True)]


def judge(runs: Runs, alone: Runs, locked: bool) -> Result:
    """Aggregate a row's runs into one result. ``alone`` holds the single-contender runs to compare with."""
    keys = [key for key in OVER_PASSES if all(key in run for run in runs)]
    # Contenders without a lock stop early by design, so their fairness statistics would be meaningless.
    row: Result = {
        key: OVER_PASSES[key]([run[key] for run in runs])
        for key in (keys if locked else ("deductions", "oversold"))
    }
    if speeds := _speeds(runs, runs, "cycles"):
        row["baseline"] = summary(speeds)
    if not locked:
        wrong = runs[0]["contenders"] > 1 and row["oversold"] <= 0
        note = "**nothing oversold: the contenders were never there at the same time**"
        return row | {"wrong": wrong, "notes": [note] if wrong else []}
    if speeds := _speeds(runs, alone):
        row["alone"] = summary(speeds)
    wrong = any(run["oversold"] for run in runs)
    notes = {
        "**in a pass nothing was sold after the node had stopped**": any(run.get("stalled") for run in runs),
        "**sold what was not there**": wrong,
        f"time was over with {row['unsold']:,} unsold": row["unsold"],
        f"{row['unreleased']:,} releases failed": row["unreleased"],
        **{note: True for run in runs for note in run["notes"]},
    }
    return row | {"wrong": wrong, "notes": [note for note, applies in notes.items() if applies]}


def targets(
    options: Mapping[str, Any], shape: Shape, runs: Runs, others: Mapping[str, Runs]
) -> Iterator[Result]:
    """Check a redbolt row against its performance targets, and yield the result of each check.

    ``others`` maps each library name to its runs, and "alone" to the single-contender runs.
    """

    def middle(key: str) -> float:
        return float(median(run[key] for run in runs))

    if "gap_ms" in runs[0]:
        yield _at_most(3 * NODE_TIMEOUT_MS, "longest gap ms", middle("gap_ms"))
        return
    if options.get("engine") != "native" or not options.get("local_queue", True):
        return
    if options.get("transactions"):  # the throughput targets for transactions are in `bench.usage.sales`
        even = "uneven_times" in runs[0]
        if shape == (100, 4, 1) and not even:  # with --even, all processes sell equally by design
            yield _at_least(0.6, "processes min/max", middle("process_share"))
        if shape == (100, 1, 1) and even:
            yield _at_most(1.1, "time max/median", middle("uneven_times"))
        return
    if shape in ALONE and (speeds := _speeds(runs, others["alone"])):
        yield _at_least(ALONE[shape], "x alone", median(speeds))
    if shape[:2] == (100, 1):
        yield _at_most(1.1, "at half-way", middle("uneven_half"))
    if shape == (100, 4, 5):
        yield _at_most(120, "p99 wait ms", middle("wait_p99_ms"))
        yield _at_least(0.6, "processes min/max", middle("process_share"))
    if shape == (100, 10, 1) and (speeds := _speeds(runs, others.get(PEER, ()))):
        yield _at_least(3, f"x {PEER}", median(speeds))
    if shape in ((100, 4, 5), (100, 10, 1)):
        yield _at_most(0, "starved", max(run["starved"] for run in runs))


def _at_least(bound: float, what: str, measured: float) -> Result:
    return {"target": f"{what} >= {bound:g}", "measured": measured, "met": measured >= bound}


def _at_most(bound: float, what: str, measured: float) -> Result:
    return {"target": f"{what} <= {bound:g}", "measured": measured, "met": measured <= bound}
