"""Play many seeds, and report the first ones that fail.

python -m tests.simulation --seeds 1500 --events 2000
python -m tests.simulation --first 1234 --seeds 1 --mutant drift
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

from tests.simulation.play import play_unconfirmed

from . import (
    MUTANTS,
    Violation,
    play,
    play_blocked_loop,
    play_hot_lock,
    play_late_undos,
    play_overtaking,
    play_recovery,
    play_restores,
    play_transactions,
    play_turns,
)
from .mutants import (
    BLOCKED_LOOP_MUTANTS,
    LATE_UNDO_MUTANTS,
    OVERTAKING_MUTANTS,
    QUEUE_MUTANTS,
    RECOVERY_MUTANTS,
    RESTORE_MUTANTS,
    TRANSACTION_MUTANTS,
    TURN_MUTANTS,
)

MOST_TOLD = 10
PROGRESS_EVERY = 100  # seeds

_found_mutants: set[str] = set()  # in this process


class Result(NamedTuple):
    """What has come of one seed."""

    seed: int
    violations: list[str]
    events: int
    seen: Counter[str]


def scenes_for(mutant: str | None) -> list[Callable[..., Any]]:
    """Return the scene that can find the mutant, or all scenes if there is no mutant."""
    if mutant is None:
        return [
            play,
            play_unconfirmed,
            play_late_undos,
            play_transactions,
            play_hot_lock,
            play_turns,
            play_overtaking,
            play_blocked_loop,
            play_recovery,
            play_restores,
        ]
    if mutant in TURN_MUTANTS:
        return [play_turns]
    if mutant in OVERTAKING_MUTANTS:
        return [play_overtaking]
    if mutant in BLOCKED_LOOP_MUTANTS:
        return [play_blocked_loop]
    if mutant in RECOVERY_MUTANTS:
        return [play_recovery]
    if mutant in RESTORE_MUTANTS:
        return [play_restores]
    if mutant in QUEUE_MUTANTS:
        return [play_hot_lock]
    if mutant in LATE_UNDO_MUTANTS:
        return [play_late_undos]
    return [play_transactions if mutant in TRANSACTION_MUTANTS else play]


def one(seed: int, events: int, mutant: str | None) -> Result:
    """Play one seed: each scene, or the one that can find the mutant."""
    result = Result(seed, [], 0, Counter())
    if mutant in _found_mutants:  # what a failed run leaves behind would disturb further ones
        return result
    for scene in scenes_for(mutant):
        try:
            outcome = scene(seed, events, mutant)
        except Violation as violation:
            result.violations.append(f"{scene.__name__}: {violation}")
        except Exception as error:  # of the library, in a client
            if mutant is not None:  # a mutant that no longer fits the code must not count as found
                raise
            result.violations.append(f"{scene.__name__}: {error!r}")
        else:
            result.seen.update(outcome.seen)
            result = result._replace(events=result.events + outcome.events)
    if mutant is not None and result.violations:
        _found_mutants.add(mutant)
    return result


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1500, help="how many; default 1500")
    parser.add_argument("--first", type=int, default=0, help="the first of them; default 0")
    parser.add_argument("--events", type=int, default=2000, help="of each; default 2000")
    parser.add_argument("--mutant", choices=MUTANTS, help="a mistake that has to be found")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1, help="default: one per core")
    wanted = parser.parse_args()
    began, seen, events = time.monotonic(), Counter[str](), 0
    failed: list[Result] = []
    seeds = range(wanted.first, wanted.first + wanted.seeds)
    # Each scene begins with a collection, which need not look at the imported modules.
    with ProcessPoolExecutor(wanted.processes, get_context("fork"), initializer=gc.freeze) as processes:
        play_one = partial(one, events=wanted.events, mutant=wanted.mutant)
        results = processes.map(play_one, seeds, chunksize=1 if wanted.mutant else 8)
        for done, result in enumerate(results):
            if done and done % PROGRESS_EVERY == 0:
                print(
                    f"{done} of {len(seeds)} seeds are done; {len(failed)} have found something", flush=True
                )
            events += result.events
            seen += result.seen
            if result.violations:
                failed.append(result)
                if len(failed) <= MOST_TOLD:
                    print("\n".join(f"seed {result.seed}: {text}" for text in result.violations), flush=True)
                if wanted.mutant is not None:  # one failing seed is enough for a mutant
                    processes.shutdown(cancel_futures=True)
                    break
    told = ", ".join(f"{count} {what}" for what, count in seen.most_common())
    print(f"{len(seeds)} seeds, {events} events in {time.monotonic() - began:.0f} s: {told}")
    print(f"{len(failed)} seeds have found something")
    return int(bool(failed) != (wanted.mutant is not None))


if __name__ == "__main__":
    sys.exit(main())
