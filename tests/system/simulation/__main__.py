"""Run many seeds, and report the first ones that fail.

python -m tests.system.simulation --seeds 1500 --events 2000
python -m tests.system.simulation --first 1234 --seeds 1 --mutant drift
"""

from __future__ import annotations

import argparse
import gc
import os
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from typing import Any, NamedTuple

from tests.system.simulation.mutual_exclusion import simulate_unconfirmed

from . import (
    MUTANTS,
    Violation,
    simulate_blocked_loop,
    simulate_exclusion,
    simulate_hot_lock,
    simulate_late_undos,
    simulate_late_writes,
    simulate_overtaking,
    simulate_recovery,
    simulate_restores,
    simulate_transactions,
    simulate_turns,
)
from .mutants import (
    BLOCKED_LOOP_MUTANTS,
    LATE_UNDO_MUTANTS,
    LATE_WRITE_MUTANTS,
    OVERTAKING_MUTANTS,
    QUEUE_MUTANTS,
    RECOVERY_MUTANTS,
    RESTORE_MUTANTS,
    TRANSACTION_MUTANTS,
    TURN_MUTANTS,
)

MAX_REPORTED = 10
PROGRESS_EVERY = 100  # seeds

_found_mutants: set[str] = set()  # the mutants that this process has already detected


class Result(NamedTuple):
    """The result of one seed."""

    seed: int
    violations: list[str]
    events: int
    seen: Counter[str]


def scenarios_for(mutant: str | None) -> list[Callable[..., Any]]:
    """Return the scenario that can detect the mutant, or all scenarios if there is no mutant."""
    if mutant is None:
        return [
            simulate_exclusion,
            simulate_unconfirmed,
            simulate_late_undos,
            simulate_late_writes,
            simulate_transactions,
            simulate_hot_lock,
            simulate_turns,
            simulate_overtaking,
            simulate_blocked_loop,
            simulate_recovery,
            simulate_restores,
        ]
    if mutant in TURN_MUTANTS:
        return [simulate_turns]
    if mutant in OVERTAKING_MUTANTS:
        return [simulate_overtaking]
    if mutant in BLOCKED_LOOP_MUTANTS:
        return [simulate_blocked_loop]
    if mutant in RECOVERY_MUTANTS:
        return [simulate_recovery]
    if mutant in RESTORE_MUTANTS:
        return [simulate_restores]
    if mutant in QUEUE_MUTANTS:
        return [simulate_hot_lock]
    if mutant in LATE_UNDO_MUTANTS:
        return [simulate_late_undos]
    if mutant in LATE_WRITE_MUTANTS:
        return [simulate_late_writes]
    return [simulate_transactions if mutant in TRANSACTION_MUTANTS else simulate_exclusion]


def run_seed(seed: int, events: int, mutant: str | None) -> Result:
    """Run one seed on each scenario, or only on the scenario that can detect the mutant."""
    result = Result(seed, [], 0, Counter())
    if mutant in _found_mutants:  # the state that a failed run leaves would disturb later runs
        return result
    for scenario in scenarios_for(mutant):
        try:
            outcome = scenario(seed, events, mutant)
        except Violation as violation:
            result.violations.append(f"{scenario.__name__}: {violation}")
        except Exception as error:  # an unexpected error from the library
            if mutant is not None:  # a mutant that no longer fits the code must not count as found
                raise
            result.violations.append(f"{scenario.__name__}: {error!r}")
        else:
            result.seen.update(outcome.seen)
            result = result._replace(events=result.events + outcome.events)
    if mutant is not None and result.violations:
        _found_mutants.add(mutant)
    return result


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.simulation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1500, help="how many; default 1500")
    parser.add_argument("--first", type=int, default=0, help="the first of them; default 0")
    parser.add_argument("--events", type=int, default=2000, help="of each; default 2000")
    parser.add_argument("--mutant", choices=MUTANTS, help="a mistake that has to be found")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1, help="default: one per core")
    options = parser.parse_args()
    began, seen, events = time.monotonic(), Counter[str](), 0
    failed: list[Result] = []
    seeds = range(options.first, options.first + options.seeds)
    # Each scenario begins with a garbage collection. Freezing lets that skip the imported modules.
    with ProcessPoolExecutor(options.processes, get_context("fork"), initializer=gc.freeze) as processes:
        run = partial(run_seed, events=options.events, mutant=options.mutant)
        results = processes.map(run, seeds, chunksize=1)
        for done, result in enumerate(results):
            if done and done % PROGRESS_EVERY == 0:
                print(
                    f"{done} of {len(seeds)} seeds are done; {len(failed)} have found something", flush=True
                )
            events += result.events
            seen += result.seen
            if result.violations:
                failed.append(result)
                if len(failed) <= MAX_REPORTED:
                    print("\n".join(f"seed {result.seed}: {text}" for text in result.violations), flush=True)
                if options.mutant is not None:  # one failing seed is enough for a mutant
                    processes.shutdown(cancel_futures=True)
                    break
    summary = ", ".join(f"{count} {what}" for what, count in seen.most_common())
    print(f"{len(seeds)} seeds, {events} events in {time.monotonic() - began:.0f} s: {summary}")
    print(f"{len(failed)} seeds have found something")
    return int(bool(failed) != (options.mutant is not None))


if __name__ == "__main__":
    sys.exit(main())
