"""Processes wait for a lock that is taken, something fails, and then they take turns in a loop.

Each gets a turn within 20 turns and one for each waiter, the lock is not unused for long, and no two blocks
overlap. A busy machine can make a process miss a free turn or a time limit, but not time after time. So a
case is repeated with new processes and servers, and is a violation only if it is late in each of its tries.
"""

from __future__ import annotations

import itertools
import json
import logging
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from subprocess import Popen
from typing import Any, NamedTuple

from redbolt import Lock, RedLock
from redbolt.local import LocalNodes
from tests.long.history.claims import Claim, overlaps
from tests.long.history.found import Found
from tests.long.history.mistakes import MISTAKES
from tests.long.history.worker import now_ns
from tests.long.history.workers import start_worker
from tests.simulation.mutants import mutated
from tests.support.clients import SLACK, eventually, raw
from tests.support.proxy import FaultProxy

__all__ = ["play_turns"]

NAME = "turns"
HOLD, FAR = 0.05 * SLACK, 0.004  # seconds in a block, and on each way of a distant process
MOST_TURNS, TRIES = 20, 5


class Case(NamedTuple):
    """How the processes wait, in the order of their arrival, and for how many seconds the lock may be unused.

    The first process has so many ``places`` in the queue. It is the one that is stopped or killed.
    """

    ways: tuple[str, ...]
    fault: str = ""
    longest_unused: float = 2.0
    places: int = 1


CASES = {
    "outside, behind a loop": Case(("queue", "far tracking")),
    "in the queue, behind a loop": Case(("tracking", "far queue")),
    "outside, beside a queue": Case(("queue", "queue", "far without rights")),
    "with attempts ahead": Case(("queue", "queue", "queue", "queue", "far queue")),
    "after a stall": Case(("queue", "queue", "far queue"), "stalled", 1.0),
    "a killed waiter": Case(("queue", "queue"), "killed", 1.0),
    "thirty frozen waiters": Case(("queue", "queue"), "frozen", 3.0, 30),
    "a lost message": Case(("far tracking",), "message lost"),
    "a silent node": Case(("queue", "tracking"), "node stopped"),
}


class Trial:
    """One try of a case. Its processes and servers end with the stack."""

    def __init__(self, stack: ExitStack, case: Case, mistake: str | None, number: int) -> None:
        self.case = case
        self.nodes = stack.enter_context(LocalNodes(3 if case.fault == "node stopped" else 1))
        self.proxy = stack.enter_context(FaultProxy(self.nodes[0]))
        self.proxy.delay(FAR, FAR)
        self.log = Path(stack.enter_context(tempfile.TemporaryDirectory()), "blocks")
        self.log.touch()
        self.workers: list[Popen[str]] = []
        for node in self.nodes:
            raw(node, "SET", NAME, "foreign", "PX", 600_000)
            raw(node, "ACL", "SETUSER", "plain", "on", ">secret", f"~{NAME}", "+@all")
        for at, way in enumerate(case.ways):
            login = "redis://plain:secret@" if "without rights" in way else "redis://"
            servers = [self.proxy] if "far" in way else self.nodes
            settings = {
                "urls": [one.url.replace("redis://", login) for one in servers], "log": str(self.log),
                "name": at, "places": 1 if at else case.places, "mistake": mistake,
                "waiting": "tracking" if "tracking" in way else None,
                "engine_kind": "pure" if mistake or (number + at) % 2 else "native",
            }  # fmt: skip
            self.workers.append(start_worker(stack, settings, "turns"))
            eventually(self._all_listen, 60, "the processes wait")

    def _all_listen(self) -> bool:
        listeners = raw(self.nodes[0], "INFO", "clients")["tracking_clients"]
        return bool(listeners >= len(self.workers) + self.case.places - 1)

    def blocks(self) -> list[Claim]:
        lines = map(str.split, self.log.read_text().splitlines())
        return sorted(Claim(NAME, int(start), int(end), name) for start, end, name in lines)

    def free(self) -> None:
        """Cause the fault, and delete the key."""
        fault, nodes = self.case.fault, list(self.nodes)
        if fault in ("stalled", "frozen", "killed"):
            self.workers[0].send_signal(signal.SIGKILL if fault == "killed" else signal.SIGSTOP)
        elif fault == "node stopped":
            nodes.sort(key=lambda node: node.url)  # the first one has the queue
            nodes.pop(0).pause()
        elif fault == "message lost":
            self._silence_listener()
        for node in nodes:
            raw(node, "DEL", NAME)

    def _silence_listener(self) -> None:
        """From its next PTTL on, the connection on which the waiter listens carries nothing any more.

        A waiter also sends one PTTL with its requests, when it asks what the key holds. That one has to pass.
        """

        def ttls_asked() -> int:
            return int(raw(self.nodes[0], "INFO", "commandstats").get("cmdstat_pttl", {}).get("calls", 0))

        eventually(lambda: ttls_asked() >= 2, 10, "the waiter has asked what the key holds")
        self.proxy.drop_reply("PTTL", then="silence")
        eventually(lambda: self.proxy.replies_lost, 10, "the listener has asked again")

    def delays(self) -> Iterator[str]:
        """Let the processes take turns, and tell what is late."""
        case, limit_ns = self.case, self.case.longest_unused * SLACK * 1e9
        most = MOST_TURNS + len(case.ways) - 1
        counts = case.fault in ("", "stalled")
        self.free()
        freed_ns = now_ns()
        while len(blocks := self.blocks()) < (2 * most if counts else 5):
            if blocks and case.fault == "stalled":  # it has lost its place
                self.workers[0].send_signal(signal.SIGCONT)
            if now_ns() > (blocks[-1].end if blocks else freed_ns) + limit_ns + HOLD * 1e9:
                yield f"the lock is unused for more than {limit_ns / 1e9} s"
                return
            time.sleep(0.02)
        for at, way in enumerate(case.ways if counts else ()):
            runs = itertools.groupby(block.holder == str(at) for block in blocks)
            if (missed := max(len(list(run)) * (not is_own) for is_own, run in runs)) > most:
                yield f"process {at} ({way}) has missed {missed} turns"


def play_turns(mistake: str | None) -> Found:
    """Record and check each case. With a mistake, the first violation is enough."""
    seen, wrong = Counter[str](), list[str]()
    for number, (name, case) in enumerate(CASES.items()):
        for _ in range(TRIES):
            with ExitStack() as stack:
                trial = Trial(stack, case, mistake, number)
                delays, blocks = list(trial.delays()), trial.blocks()
                ended = [one for one in trial.workers if one.poll() not in (None, -signal.SIGKILL)]
                if ended:  # a mutant that no longer fits the code must not count as found
                    raise RuntimeError(f"a worker has ended:\n{ended[0].communicate()[1][-3000:]}")
            wrong += [f"{one} and {other} overlap" for one, other in overlaps(blocks)]
            seen.update({"turns": len(blocks), f"late tries of {name!r}": len(delays[:1])})
            if not delays:
                break
        wrong += [f"{name}: {delay}" for delay in delays]
        if wrong and mistake is not None:
            break
    return Found("turns", wrong, +seen, {})


def take_turns(settings: dict[str, Any], place: int) -> None:
    # Another setting gives it an engine, and a place in the queue, of its own.
    urls = [f"{url}?client_name=place{place}" for url in settings["urls"]]
    options = {"engine": settings["engine_kind"], "waiting": settings["waiting"]}
    with open(settings["log"], "a", buffering=1) as log:
        while True:
            with Lock(urls[0], NAME, **options) if len(urls) == 1 else RedLock(urls, NAME, **options):
                start = now_ns()
                time.sleep(HOLD)
                log.write(f"{start} {now_ns()} {settings['name']}\n")


if __name__ == "__main__":
    logging.getLogger("redbolt").setLevel(logging.ERROR)
    given = json.loads(sys.argv[1])
    with mutated(given["mistake"], MISTAKES):
        for other in range(1, given["places"]):
            threading.Thread(target=take_turns, args=(given, other), daemon=True).start()
        take_turns(given, 0)
