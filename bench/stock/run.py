"""Runs the rows of ``python -m bench stock``, each time in new worker processes."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import count
from operator import methodcaller
from statistics import median
from typing import Any

import redis

from bench.baselines.baseline import Baseline
from bench.cycles.scenarios import Result
from bench.harness.environments import Unavailable
from bench.harness.lock_adapters import WARM_UP_TIMEOUT
from bench.stock.figures import evaluate, figures, outage_figures, targets
from bench.stock.worker import ContenderGroup, NodeJsContenderGroup
from bench.workers.pools import start
from redbolt.local import LocalNode

__all__ = ["RowSpec", "RunConfig", "measure"]

START_DELAY_NS = 50_000_000
"""The delay between the start message and the run, so that all processes start at the same moment."""
POLL_INTERVAL = 0.002
"""The polling interval, in seconds, for detecting that half of the stock is sold."""
BASELINE_SECONDS = 0.1
"""How many seconds the C baseline runs before and after each run."""
BASELINE = "C baseline, lock cycles"


@dataclass(eq=False)
class RowSpec:
    """The definition of one row in the stock benchmark.

    Attributes:
        title: its name in the table.
        library, options: the lock to use; see `ContenderGroup`. "none" uses no lock, and is expected to
        oversell.
        alone: whether one contender does all the work.
        skip_reason: why the row cannot run; empty if it can.
        group: a group name. Each row is compared with the ``alone`` row of its group.
    """

    title: str
    library: str
    options: dict[str, Any] = field(default_factory=dict)
    alone: bool = False
    skip_reason: str = ""
    group: str = ""


@dataclass(frozen=True)
class RunConfig:
    """The setup of a run: nodes, contenders, processes, the size of the stock, and the timeout in seconds.

    With ``even`` a contender stops when it has sold its share. The node ``stop`` is stopped when half of the
    work is done; the stock must be on another node.
    """

    urls: list[str]
    contenders: int
    processes: int
    work: int
    seconds: float
    even: bool = False
    stop: LocalNode | None = None


def contender_groups(spec: RowSpec, config: RunConfig, key: str, stock: str) -> list[ContenderGroup]:
    """Distribute the contenders of a row evenly over its processes."""
    contenders, processes = (1, 1) if spec.alone else (config.contenders, config.processes)
    share = -(-config.work // contenders)
    # Without a lock, lost updates can raise the stock again, so the run cannot rely on it reaching zero.
    max_sales = 2 * share if spec.library == "none" else share if config.even else config.work
    kind = NodeJsContenderGroup if "program" in spec.options else ContenderGroup
    sizes = [len(range(first, contenders, processes)) for first in range(processes)]
    return [kind(spec.library, spec.options, config.urls, key, stock, size, max_sales) for size in sizes]


def run(spec: RowSpec, config: RunConfig, key: str) -> Result:
    """Let the contenders of one row sell the stock, and return the figures.

    Raises:
        Unavailable: its library is missing.
    """
    if spec.skip_reason:
        raise Unavailable(spec.skip_reason)
    stock, stopped_ns = f"{key}:stock", None
    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        client: Any = stack.enter_context(redis.Redis.from_url(config.urls[0]))
        client.set(stock, config.work)
        call_workers = start(stack, contender_groups(spec, config, key, stock))
        if missing := call_workers(methodcaller("prepare"), time.monotonic() + 2 * WARM_UP_TIMEOUT)[0].get(
            "missing"
        ):
            raise Unavailable(missing)
        start_ns = time.monotonic_ns() + START_DELAY_NS
        end_ns = start_ns + int(config.seconds * 1e9)
        selling = thread.submit(call_workers, methodcaller("sell", start_ns, end_ns), end_ns / 1e9)
        while config.stop and not stopped_ns and wait([selling], POLL_INTERVAL).not_done:
            if int(client[stock]) <= config.work // 2:
                stack.callback(config.stop.resume)
                stopping_ns = time.monotonic_ns()
                config.stop.pause()
                stopped_ns = stopping_ns, time.monotonic_ns()
        replies, left = selling.result(), int(client[stock])
    result = figures(replies, start_ns, config.work, left, config.even)
    return result | (
        outage_figures(replies, stopped_ns, start_ns, end_ns if left else 0) if config.stop else {}
    )


def measure(
    rows: Sequence[RowSpec],
    config: RunConfig,
    passes: int,
    begin: Callable[[str], None],
    step: Callable[[], None],
    baseline: Baseline | None = None,
) -> list[Result]:
    """Run every row in each pass, in rotated order. Calls ``begin`` before each run and ``step`` after it.

    With a ``baseline``, its cycles are measured before and after each run, and have a row of their own.
    """

    def cycles() -> float:
        return baseline.run(BASELINE_SECONDS, sys.maxsize).rate if baseline else 0.0

    runs_by_spec: dict[RowSpec, list[Result]] = {spec: [] for spec in rows}
    results: dict[RowSpec, Result] = {}
    keys = (f"bench:{os.getpid():07d}:{number:03d}" for number in count())
    for number in range(passes):
        first = number % len(rows)
        for spec in [*rows[first:], *rows[:first]]:
            if spec not in results:
                begin(spec.title)
                try:
                    before = cycles()
                    runs_by_spec[spec].append(
                        run(spec, config, next(keys)) | {"cycles": (before + cycles()) / 2}
                    )
                except Unavailable as error:
                    results[spec] = {"notes": [f"not run: {error}"]}
                except (RuntimeError, OSError, EOFError) as error:
                    results[spec] = {
                        "notes": [f"**broke: {str(error) or 'a worker ended'}**"],
                        "wrong": True,
                    }
            step()
    complete = {spec: runs for spec, runs in runs_by_spec.items() if spec not in results}
    alone = {spec.group: runs for spec, runs in complete.items() if spec.alone}
    by_library = {spec.library: runs for spec, runs in complete.items()}
    size = config.contenders, config.processes, len(config.urls)
    for spec, runs in complete.items():
        base = alone.get(spec.group, [])
        results[spec] = evaluate(runs, base, locked=spec.library != "none")
        if spec.library == "redbolt" and not spec.alone:
            results[spec]["targets"] = [*targets(spec.options, size, runs, by_library | {"alone": base})]
    table = [{"row": spec.title, "targets": [], "wrong": False, **results[spec]} for spec in rows]
    if rates := [each["cycles"] for runs in runs_by_spec.values() for each in runs if each["cycles"]]:
        table.append({"row": BASELINE, "deductions": median(rates), "targets": [], "wrong": False})
    return table
