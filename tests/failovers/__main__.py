"""Run generated failovers, and check that the workers follow each one in time."""

from __future__ import annotations

import argparse
import os
import sys
import textwrap
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, as_completed

from tests.failovers.plans import Plan, draw
from tests.failovers.runs import PASSED, Outcome, play
from tests.support import old_release

LOG_LINES = 60
TLS_COST = 3
"""How many other seeds one with TLS counts as. It can need a whole core, and starved workers take no lock."""


def seed_range(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def report(outcome: Outcome, release: str | None) -> str:
    seed = outcome.plan.seed
    heading = f"seed {seed} {outcome.verdict}: {outcome.judged} calls judged"
    heading += "".join(f"\n    within a limit: {excused}" for excused in outcome.excused)
    if outcome.verdict == PASSED:
        return heading
    arguments = f"{seed} --release {release}" if release else seed
    lines = [str(outcome.plan), *outcome.violations, *outcome.gaps, *outcome.log.splitlines()[-LOG_LINES:]]
    lines.append(f'repeat it with: make failovers ARGS="{arguments}"')
    return heading + "\n" + textwrap.indent("\n".join(lines), "    ")


def play_all(plans: list[Plan], release: str | None, at_once: int) -> list[Outcome]:
    """Run the plans in parallel, and print each outcome as it comes."""
    if not plans:
        return []
    outcomes = []
    pool = ProcessPoolExecutor(min(at_once, len(plans)))
    try:
        for future in as_completed([pool.submit(play, plan, release) for plan in plans]):
            outcomes.append(future.result())
            print(report(outcomes[-1], release), flush=True)
    finally:
        pool.shutdown(cancel_futures=True)
    return outcomes


def main() -> int:
    parser = argparse.ArgumentParser(prog="make failovers ARGS=...", description=__doc__)
    parser.add_argument("seeds", nargs="*", type=seed_range, help="such as 7 or 201-400; default: 1-200")
    parser.add_argument(
        "--release",
        help="run the workers on this commit or tag, or on a `src` folder (absolute path)",
    )
    parser.add_argument(
        "--at-once",
        type=int,
        default=min(3 * (os.cpu_count() or 1), 16),
        metavar="N",
        help=f"how many seeds run in parallel; one with TLS counts as {TLS_COST}",
    )
    parser.add_argument("--plans", action="store_true", help="only print the plans")
    options = parser.parse_args()
    plans = [draw(seed) for seeds in options.seeds or [range(1, 201)] for seed in seeds]
    if not plans:
        parser.error("the range has no seeds")
    if options.plans:
        print(*plans, sep="\n")
        return 0

    if options.release:
        old_release.source(options.release)
    without_tls = [plan for plan in plans if not plan.tls]
    with_tls = [plan for plan in plans if plan.tls]
    outcomes = play_all(without_tls, options.release, options.at_once)
    outcomes += play_all(with_tls, options.release, max(options.at_once // TLS_COST, 1))

    counts = Counter(outcome.verdict for outcome in outcomes)
    print(", ".join(f"{count} {verdict}" for verdict, count in counts.items()))
    if others := sorted(outcome.plan.seed for outcome in outcomes if outcome.verdict != PASSED):
        print("not passed:", *others)
    return int(bool(others))


if __name__ == "__main__":
    sys.exit(main())
