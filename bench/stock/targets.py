"""The targets for the rows of ``python -m bench stock``, for runs that have targets."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import Any

from bench.stock.run import Account, Entry, unevenness

__all__ = ["NODE_LIMIT_MS", "Shape", "alone_targets", "targets"]

Shape = tuple[int, int, int]
"""Contenders, processes, nodes."""
Verdict = dict[str, Any]

NODE_LIMIT_MS = 50
"""The default time in ms that a RedLock waits for a node."""
PEER = "python-redis-lock"

# By shape: the lowest allowed ratio to the rate of one alone, for hand-off locally and by compare-and-set.
ALONE: Mapping[Shape, tuple[float, float]] = {
    (100, 1, 1): (1.0, 0.85),
    (100, 1, 5): (1.4, 0.95),
    (100, 4, 5): (1.2, 0.75),
}

# By shape: the lowest allowed ratio of deductions by transactions to the cycles of the C baseline, for tasks
# and for threads.
TRANSACTIONS: Mapping[Shape, Mapping[str, float]] = {
    (100, 1, 1): {"tasks": 0.83, "threads": 0.5},
    (100, 4, 1): {"tasks": 0.17, "threads": 0.17},
}


def alone_targets(engine: str, times: float) -> list[Verdict]:
    """Return the target for a transaction that takes ``times`` as long as an acquire and release."""
    return [_at_most(1.4, "x acquire and release", times)] if engine == "native" else []


def targets(
    entry: Entry,
    shape: Shape,
    stopped: bool,
    done: Sequence[Account],
    others: Mapping[str, Sequence[Account]],
) -> list[Verdict]:
    """Return the targets of a row and whether the medians over the passes meet them.

    Args:
        others: the runs of other rows by library; for redbolt the runs of the ``alone`` row.
    """
    if entry.library != "redbolt" or entry.alone or not done:
        return []
    if stopped:
        gap_ms = median(each.gap_ns for each in done) / 1e6
        return [_at_most(3 * NODE_LIMIT_MS, "longest gap ms", gap_ms)]
    options = dict(entry.options)
    if options.get("engine") != "native" or not options.get("local_queue", True):
        return []
    if contenders := options.get("transactions"):
        return _transaction_targets(contenders, shape, done, others)
    verdicts = []
    if shape in ALONE:
        bound = ALONE[shape][0 if options.get("renewed") else 1]
        if (times := _times_faster(done, others.get("redbolt", ()))) is not None:
            verdicts.append(_at_least(bound, "x alone", times))
    if shape[:2] == (100, 1):
        verdicts.append(_at_most(1.1, "at half-way", _median(done, lambda one: unevenness(one.half_way))))
    if shape == (100, 4, 5):
        p99_ms = _median(done, lambda one: one.wait_p99_ns) / 1e6
        verdicts.append(_at_most(120, "p99 wait ms", p99_ms))
        verdicts.append(_at_least(0.6, "processes min/max", _median(done, lambda one: one.process_share)))
    if shape == (100, 10, 1) and (times := _times_faster(done, others.get(PEER, ()))) is not None:
        verdicts.append(_at_least(3, f"x {PEER}", times))
    if shape in ((100, 4, 5), (100, 10, 1)):
        verdicts.append(_at_most(0, "starved", max(each.starved for each in done)))
    return verdicts


def _transaction_targets(
    contenders: str, shape: Shape, done: Sequence[Account], others: Mapping[str, Sequence[Account]]
) -> list[Verdict]:
    if shape not in TRANSACTIONS:
        return []
    verdicts = []
    if all(each.baseline for each in done):
        ratio = _median(done, lambda one: one.rate / one.baseline)
        verdicts.append(_at_least(TRANSACTIONS[shape][contenders], "x C baseline", ratio))
    even = all(each.even for each in done)
    if shape[1] > 1:
        if not even:  # or all processes sell the same
            verdicts.append(_at_least(0.6, "processes min/max", _median(done, lambda one: one.process_share)))
        return verdicts
    if even:
        verdicts.append(_at_most(1.1, "time max/median", _median(done, lambda one: one.uneven_times)))
    if (times := _times_faster(done, others.get(PEER, ()))) is not None:
        verdicts.append(_at_least(10, f"x {PEER}", times))
    return verdicts


def _median(done: Sequence[Account], measure: Callable[[Account], float]) -> float:
    return median(map(measure, done))


def _times_faster(mine: Sequence[Account], others: Sequence[Account]) -> float | None:
    if len(others) != len(mine) or not all(other.rate for other in others):
        return None
    return median(a.rate / b.rate for a, b in zip(mine, others, strict=True))


def _at_least(bound: float, what: str, measured: float) -> Verdict:
    return {"target": f"{what} >= {bound:g}", "measured": measured, "met": measured >= bound}


def _at_most(bound: float, what: str, measured: float) -> Verdict:
    return {"target": f"{what} <= {bound:g}", "measured": measured, "met": measured <= bound}
