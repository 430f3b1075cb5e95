"""The worker process for ``python -m bench handoff``. It runs one or both contenders.

It is started as ``python -m bench.handoff.worker``.

The protocol consists of lines of JSON:

1. The process reads ``nodes`` (each with its ``url``), ``key``, ``library``, ``options``, ``packages``, the
   path of the ``board``, and ``contenders``, the numbers of its contenders: 0, 1 or both.
2. It creates a lock for each contender, warms the locks up on separate keys, and writes ``versions`` of the
   packages; or ``missing`` with the reason, if it cannot use the library.
3. For each further line its contenders run all their holds, each in its own thread. The process writes
   ``took_ns``, the duration of each hand-off to one of them except the first, and ``gave_up``.

The process exits immediately at the end of its standard input.
"""

from __future__ import annotations

import gc
import json
import os
import time
import traceback
from array import array
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from importlib.metadata import version
from typing import Any

from bench.baselines.handoff_board import DELAY_AFTER_RELEASE, Board
from bench.harness.lock_adapters import (
    LIBRARIES,
    Library,
    LockLike,
    RequestReader,
    Unsupported,
    try_acquire,
    warm_up,
)

__all__ = ["ContenderStats", "contend"]


@dataclass
class ContenderStats:
    """The measurements of one contender."""

    took_ns: array[int] = field(default_factory=lambda: array("q"))
    gave_up: int = 0


Contender = Callable[[], ContenderStats]


def contend(lock: LockLike, library: Library, board: Board, number: int) -> ContenderStats:
    """Alternate with the other contender, and time each hand-off; see `bench.baselines.handoff_board`."""
    stats = ContenderStats()
    clock = time.monotonic_ns
    hold_index = number
    while hold_index <= board.last:
        if hold_index:
            board.record_waiting(hold_index)
        while not try_acquire(lock, library):
            stats.gave_up += 1
        took_ns = board.record_acquired(hold_index, clock())
        if hold_index > 1:
            stats.took_ns.append(took_ns)
        board.await_waiter(hold_index)
        board.record_release(hold_index)
        lock.release()
        time.sleep(DELAY_AFTER_RELEASE)
        hold_index += 2
    return stats


def make_contender(config: Mapping[str, Any], board: Board, number: int) -> Contender:
    """Create a contender and warm it up."""
    urls = [node["url"] for node in config["nodes"]]
    key, options = config["key"], config["options"]
    if config["library"] == "baseline":
        from bench.baselines.handoff_baseline import Baseline

        baseline = Baseline(urls, key, number, options["notify_method"])
        return lambda: ContenderStats(baseline.run(board))
    library = LIBRARIES[config["library"]](urls, options)
    warm_up(library.lock(f"{key}:{number}"), library)
    lock = library.lock(key)
    return lambda: contend(lock, library, board, number)


def main() -> None:
    lines = RequestReader()
    out = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # redirect library output to stderr

    def reply(message: dict[str, Any]) -> None:
        print(json.dumps(message), file=out, flush=True)

    config = json.loads(lines.next())
    board = Board(config["board"])
    numbers: list[int] = config["contenders"]
    try:
        contenders = [make_contender(config, board, number) for number in numbers]
    except (ImportError, Unsupported) as error:
        reply({"missing": str(error)})
        return
    with ThreadPoolExecutor(len(numbers)) as pool:
        reply({"versions": ", ".join(f"{package} {version(package)}" for package in config["packages"])})

        def run_or_exit(run_holds: Contender) -> ContenderStats:
            try:
                return run_holds()
            except BaseException:
                traceback.print_exc()
                os._exit(1)  # exit the whole process, or the other contender would wait forever

        while True:
            lines.next()
            gc.collect()
            gc.disable()
            all_stats = list(pool.map(run_or_exit, contenders))
            gc.enable()
            took_ns = [ns for stats in all_stats for ns in stats.took_ns]
            reply({"took_ns": took_ns, "gave_up": sum(stats.gave_up for stats in all_stats)})


if __name__ == "__main__":
    main()
