"""Run generated failovers, and check that the workers follow each one in time and lose no write."""

from __future__ import annotations

import argparse
import os
import sys
import textwrap
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, as_completed

from tests.support import old_release
from tests.system.failovers.losses import plans as loss_plans
from tests.system.failovers.losses import runs as loss_runs
from tests.system.failovers.losses.plans import LossPlan
from tests.system.failovers.operations import plans as operation_plans
from tests.system.failovers.operations import runs as operation_runs
from tests.system.failovers.operations.plans import OperationPlan
from tests.system.failovers.plans import Plan, draw
from tests.system.failovers.runs import PASSED, Outcome, play

LOG_LINES = 60
TLS_COST = 3
"""How many other seeds one with TLS counts as. It can need a whole core, and starved workers take no lock."""
LOAD_COST = 2
"""The same for a seed that looks for losses, since its workers hardly rest."""
PLAYERS = {Plan: play, LossPlan: loss_runs.play, OperationPlan: operation_runs.play}

type AnyPlan = Plan | LossPlan | OperationPlan


def seed_range(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def arguments_for(plan: AnyPlan) -> str:
    if isinstance(plan, Plan):
        return str(plan.seed)
    if isinstance(plan, OperationPlan):
        return f"{plan.seed} --operations"
    return f"{plan.seed} --control" if plan.is_control else f"{plan.seed} --losses"


def choose_plans(options: argparse.Namespace) -> list[AnyPlan]:
    seeds = [seed for each in options.seeds for seed in each]
    if options.seeds and not seeds:
        return []
    losses = [loss_plans.draw(seed) for seed in seeds or loss_plans.SEEDS]
    controls = [loss_plans.draw(seed, is_control=True) for seed in seeds or loss_plans.CONTROL_SEEDS]
    operations = [operation_plans.draw(seed) for seed in seeds or operation_plans.SEEDS]
    selectors = (options.operations, operations), (options.losses, losses), (options.control, controls)
    if selected := [plan for is_selected, group in selectors if is_selected for plan in group]:
        return selected
    plans = [draw(seed) for seed in seeds or range(1, 201)]
    return plans if seeds or options.release else [*operations, *losses, *controls, *plans]


def report(outcome: Outcome, release: str | None) -> str:
    arguments = arguments_for(outcome.plan)
    heading = f"seed {arguments} {outcome.verdict}: {outcome.judged} calls judged"
    heading += "".join(f"\n    within a limit: {excused}" for excused in outcome.excused)
    heading += "".join(f"\n    {measurement}" for measurement in outcome.measurements)
    if outcome.verdict == PASSED:
        return heading
    if release:
        arguments += f" --release {release}"
    lines = [str(outcome.plan), *outcome.violations, *outcome.gaps, *outcome.log.splitlines()[-LOG_LINES:]]
    lines.append(f'repeat it with: make failovers ARGS="{arguments}"')
    return heading + "\n" + textwrap.indent("\n".join(lines), "    ")


def play_all(plans: list[AnyPlan], release: str | None, at_once: int) -> list[Outcome]:
    """Run the plans in parallel, and print each outcome as it comes."""
    if not plans:
        return []
    outcomes = []
    pool = ProcessPoolExecutor(min(at_once, len(plans)))
    try:
        futures = [pool.submit(PLAYERS[type(plan)], plan, release) for plan in plans]
        for future in as_completed(futures):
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
    parser.add_argument("--losses", action="store_true", help="run the seeds that look for lost writes")
    parser.add_argument("--control", action="store_true", help="run those with replicas=0, and expect losses")
    parser.add_argument("--operations", action="store_true", help="run the seeds with operations on replicas")
    parser.add_argument("--plans", action="store_true", help="only print the plans")
    options = parser.parse_args()
    plans = choose_plans(options)
    if not plans:
        parser.error("the range has no seeds")
    if options.plans:
        print(*plans, sep="\n")
        return 0

    if options.release:
        old_release.source(options.release)
    under_load = [plan for plan in plans if not isinstance(plan, Plan)]
    without_tls = [plan for plan in plans if isinstance(plan, Plan) and not plan.tls]
    with_tls = [plan for plan in plans if isinstance(plan, Plan) and plan.tls]
    outcomes = play_all(under_load, options.release, max(options.at_once // LOAD_COST, 1))
    outcomes += play_all(without_tls, options.release, options.at_once)
    outcomes += play_all(with_tls, options.release, max(options.at_once // TLS_COST, 1))

    counts = Counter(outcome.verdict for outcome in outcomes)
    print(", ".join(f"{count} {verdict}" for verdict, count in counts.items()))
    if others := [outcome.plan for outcome in outcomes if outcome.verdict != PASSED]:
        print("not passed:", ", ".join(map(arguments_for, sorted(others, key=lambda plan: plan.seed))))
    return int(bool(others))


if __name__ == "__main__":
    sys.exit(main())
