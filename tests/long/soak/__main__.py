"""``python -m tests.long.soak``: cancel calls at random moments, 500 in each cell of the matrix.

A cell that fails is reported with its seed, and the run continues; the exit code is 1 at the end. ``--seed``
repeats the random choices, but not the timing of the machine.
"""

from __future__ import annotations

import argparse
import itertools
import sys
import time
import traceback
from collections.abc import Sequence
from contextlib import ExitStack

import redbolt
from redbolt.local import LocalNodes
from tests.support.cancels.case import PATHS, CancelCase, CancelStats
from tests.support.cancels.operations import cancel_cases
from tests.support.event_loops import LOOPS
from tests.support.proxy import FaultProxy

ENGINES = ("native", "pure")
HEADER = (
    "| operation | lock | engine | loop | path | cancels | before sending | under way | finished anyway"
    " | tokens left | longest until clear, ms |"
)
SEPARATOR = "|---|---|---|---|---|" + "--:|" * 6


def row(names: Sequence[str], figures: CancelStats) -> str:
    """Format a row of the table."""
    counts = (
        figures.cancels, figures.before_send, figures.in_flight, figures.finished, figures.leaked_tokens,
        f"{figures.max_cleanup_time * 1000:.1f}",
    )  # fmt: skip
    return f"| {' | '.join((*names, *map(str, counts)))} |"


def main(argv: Sequence[str] | None = None) -> int:
    """Run the matrix; returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.long.soak", description=__doc__)
    parser.add_argument("--cancels", type=int, default=500, help="how many in each cell (500)")
    parser.add_argument("--minutes", type=float, default=25, help="no cell begins later than that (25)")
    parser.add_argument("--only", default="", help="cells whose names contain this")
    parser.add_argument("--seed", type=int, help="of what is drawn in each cell")
    options = parser.parse_args(argv)
    started = time.monotonic()
    failed = skipped = 0
    sums: dict[tuple[str, str, str], CancelStats] = {}
    print(HEADER, SEPARATOR, sep="\n")
    with ExitStack() as stack:
        nodes = stack.enter_context(LocalNodes(5))
        proxies = [stack.enter_context(FaultProxy(node)) for node in nodes]
        for (lock_type, operation), engine_kind, loop_kind, path in itertools.product(
            cancel_cases(), ENGINES, LOOPS, PATHS
        ):
            used_proxies = proxies if path == "delayed" else ()
            cell = CancelCase(lock_type, operation, engine_kind, loop_kind, nodes, used_proxies, options.seed)
            if options.only not in str(cell):
                continue
            if time.monotonic() - started > options.minutes * 60:
                skipped += 1
                continue
            try:
                figures = cell.run(options.cancels)
            except Exception as error:
                failed += 1
                figures = cell.stats
                print(f"WRONG: {cell}", file=sys.stderr)
                traceback.print_exception(error)
            finally:
                redbolt.close()
            group = engine_kind, loop_kind, path
            sums[group] = sums.get(group, CancelStats()) + figures
            print(row((operation, lock_type, *group), figures), flush=True)
    print("", HEADER, SEPARATOR, sep="\n")
    for group, figures in sums.items():
        print(row(("all", "all", *group), figures))
    print(row(("all", "all", "all", "all", "all"), sum(sums.values(), CancelStats())))
    elapsed = time.monotonic() - started
    print(f"\n{elapsed:.0f} s; {failed} cells went wrong, {skipped} were left out for want of time")
    return 1 if failed or skipped else 0


if __name__ == "__main__":
    sys.exit(main())
