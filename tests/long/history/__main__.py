"""Record a history of real locks under faults, and check it.

python -m tests.long.history --seconds 60
python -m tests.long.history --mutants                # deliberate mistakes, each of which must be detected
python -m tests.long.history --mutants drift quorum
python -m tests.long.history --on cluster sentinel    # while slots move, and replicas become primaries
python -m tests.long.history --on queue               # only the hot lock with default settings
python -m tests.long.history --on turns               # only the turns of waiters, and a lock's unused time
python -m tests.long.history --on pauses              # processes that pause for 3 to 50 seconds
python -m tests.long.history --on limiter             # only the windows of rate limiters, and their use
python -m tests.long.history --on stock               # only the counts, reservations and log of a Stock
python -m tests.long.history --on stock-twemproxy stock-upgrade  # the same behind a proxy, and beside 0.1.0-4
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from redbolt import RedLock
from redbolt.local import LocalNodes
from tests.long.history.books import Books
from tests.long.history.claims import falling_fences, overlaps
from tests.long.history.found import Found
from tests.long.history.groups import GROUPS, play_group
from tests.long.history.hot_lock import play_hot_lock
from tests.long.history.limiter import play_limiter
from tests.long.history.limiter_mistakes import LIMITER_MISTAKES
from tests.long.history.mistakes import (
    MISTAKES,
    QUEUE_MISTAKES,
    REMOVAL_MISTAKES,
    STOCK_MISTAKES,
    TURN_MISTAKES,
)
from tests.long.history.pauses import play_pauses
from tests.long.history.removals import play_removals
from tests.long.history.stock import STOCKS, play_stock
from tests.long.history.trouble import Trouble
from tests.long.history.turns import play_turns
from tests.long.history.twemproxy import PROGRAM as TWEMPROXY
from tests.long.history.worker import NAMES
from tests.long.history.workers import outcome_of, start_worker
from tests.simulation.mutants import TRANSACTION_MUTANTS
from tests.support.clients import eventually, raw
from tests.support.proxy import FaultProxy

WAYS = [(engine_kind, api) for engine_kind in ("native", "pure") for api in ("threads", "tasks")]
WORKERS = 6
BESIDE, FAR_AWAY = 0, 2  # distances from the servers
GRACE = 1.0  # seconds: the longest lease
STUBBORN = 0.06
"""The share of holders that do not release in time. Most mistakes show at the end of a lease, so the share is
larger when a mistake must be detected.
"""
STUBBORN_FOR_MISTAKES = 0.5
SECONDS_FOR_A_MISTAKE, TRIES = 15.0, 10
NO_GRACE = "no-grace"  # not a mistake of the library: servers lose their data, and no restart grace is set
LEAST = {"acquired": 500, "contended": 20, "lost": 5}
LEAST_OF_EACH_FAULT = 10
MOST_HISTORIES = 4
QUEUE, TURNS, STOCK, LIMITER, PAUSES = "queue", "turns", "stock", "limiter", "pauses"


def play(seconds: float, mistake: str | None = None) -> list[Found]:
    """Record and check one history: of locks with transactions beside them, then of locks whose keys are
    removed. Only one of the three can detect a mistake.
    """
    if mistake in LIMITER_MISTAKES:
        return play_on(LIMITER, seconds, mistake)
    if mistake in STOCK_MISTAKES:
        return play_on(STOCK, seconds, mistake)
    if mistake in (*QUEUE_MISTAKES, *TURN_MISTAKES):
        return play_on(QUEUE if mistake in QUEUE_MISTAKES else TURNS, seconds, mistake)
    with ExitStack() as stack:
        books = None
        found = []
        if mistake is None or mistake in TRANSACTION_MUTANTS:
            books = stack.enter_context(Books(seconds, mistake))
        if mistake not in (*TRANSACTION_MUTANTS, *REMOVAL_MISTAKES):
            found.append(play_locks(seconds, mistake))
        if books is not None:
            found.append(books.end())
    if mistake is None or mistake in REMOVAL_MISTAKES:
        found.append(play_removals(seconds / 3, mistake))
    for one in found:
        one.tell()
    return found


def play_enough(play_one: Callable[[], list[Found]]) -> bool:
    """Record histories until one has a violation, or until enough has happened in all of them together, which
    takes a slow machine more than one.

    Returns:
        Whether there is no violation.
    """
    found = play_one()
    for _ in range(MOST_HISTORIES - 1):
        if any(one.wrong for one in found) or not any(one.few() for one in found):
            break
        print(f"too little has happened, so it goes on: {[one.few() for one in found]}")
        found = [one + more for one, more in zip(found, play_one(), strict=True)]
    few = [one.few() for one in found if one.few()]
    if few:
        print(f"too little has happened to say anything: {few}")
    return not few and not any(one.wrong for one in found)


def play_on(group: str, seconds: float, mistake: str | None = None) -> list[Found]:
    """Record and check one of the histories that ``--on`` selects."""
    if group in GROUPS:
        found = play_group(group, seconds)
    elif group in STOCKS:
        found = play_stock(group, seconds, mistake)
    elif group == PAUSES:
        found = play_pauses(seconds)
    elif group == LIMITER:
        found = play_limiter(mistake)
    else:
        found = play_hot_lock(seconds, mistake) if group == QUEUE else play_turns(mistake)
    found.tell()
    return [found]


def play_locks(seconds: float, mistake: str | None) -> Found:
    """Record and check claims of locks; see `play`."""
    grace = None if mistake == NO_GRACE else GRACE
    with ExitStack() as stack:
        witness = stack.enter_context(LocalNodes(1))[0]
        nodes = stack.enter_context(LocalNodes(5))
        near, far = ([stack.enter_context(FaultProxy(node)) for node in nodes] for _ in range(2))
        time.sleep(0 if grace is None else grace + 1)  # until every node may grant a lock
        workers = []
        for number in range(WORKERS):
            engine_kind, api = WAYS[number % len(WAYS)]
            if mistake in MISTAKES:
                engine_kind = "pure"
            distance = number % 3
            settings = {
                "number": number, "seconds": seconds, "witness": witness.url, "grace": grace,
                "urls": [one.url for one in (nodes, near, far)[distance]], "asks": distance == BESIDE,
                "limit": 0.15 if distance == FAR_AWAY else 0.05, "engine_kind": engine_kind,
                "api": "threads" if mistake == "own-key" else api,
                "slow": engine_kind == "pure" and number % 2 == 1,
                "stubborn": STUBBORN if mistake is None else STUBBORN_FOR_MISTAKES,
                "mistake": mistake if mistake in MISTAKES else None, "fenced": NAMES[-1],
                "options": {"confirm_release": number % 3 != 0},
            }  # fmt: skip
            workers.append(start_worker(stack, settings))
        trouble = Trouble(list(nodes), list(zip(near, far, strict=True)), workers)
        stack.callback(trouble.end)
        time.sleep(seconds)
        trouble.end()
        seen, wrong = Counter(trouble.seen), list[str]()
        claimed = outcome_of(workers, seen, wrong)
        for name in NAMES:  # everything works again, and no key is left
            eventually(lambda name=name: RedLock([node.url for node in nodes], name, 1).acquire(), 10)  # type: ignore[misc]
        for node in nodes:
            raw(node, "DEL", f"redbolt_fence:{{{NAMES[-1]}}}")
        eventually(lambda: not any(raw(node, "DBSIZE") for node in nodes), 10)
    wrong += [f"{one} and {other} overlap" for one, other in overlaps(claimed)]
    wrong += [f"the fence does not rise from {one} to {other}" for one, other in falling_fences(claimed)]
    return Found("locks", wrong, seen, {**LEAST, **dict.fromkeys(trouble.faults, LEAST_OF_EACH_FAULT)})


def main() -> int:
    every = (*MISTAKES, *LIMITER_MISTAKES, NO_GRACE)
    parser = argparse.ArgumentParser(prog="python -m tests.long.history", description=__doc__)
    parser.add_argument("--seconds", type=float, default=60, help="how long; default 60")
    parser.add_argument(
        "--mutants", nargs="*", choices=every, metavar="NAME", help=f"out of {', '.join(every)}; default: all"
    )
    parser.add_argument(
        "--on",
        nargs="*",
        choices=(*GROUPS, QUEUE, TURNS, *STOCKS, LIMITER, PAUSES),
        help="the histories to record in place of the usual one",
    )
    wanted = parser.parse_args()
    if wanted.on:
        held = [play_enough(partial(play_on, group, wanted.seconds)) for group in wanted.on]
        return int(not all(held))
    if wanted.mutants is None:
        groups = [QUEUE, TURNS, *STOCKS, LIMITER]
        if TWEMPROXY is None:
            print("nutcracker is not installed, so no stock runs behind twemproxy")
            groups.remove("stock-twemproxy")
        histories = [partial(play, wanted.seconds)]
        histories += [partial(play_on, group, wanted.seconds / 2) for group in groups]
        held = [play_enough(history) for history in histories]
        return int(not all(held))
    missed = []
    for name in wanted.mutants or every:
        print(f"{name}:")
        if not any(one.wrong for _ in range(TRIES) for one in play(SECONDS_FOR_A_MISTAKE, name)):
            missed.append(name)
    print(f"not caught: {', '.join(missed)}" if missed else "each was caught")
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
