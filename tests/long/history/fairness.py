"""Processes wait for a held lock, a fault occurs, and then they acquire the lock in a loop.

Each gets the lock within 20 turns plus one for each waiter, the lock is not idle for long, and no two blocks
overlap. A busy machine can make a process miss a turn or a deadline, but not repeatedly. So a case is retried
with new processes and servers, and is a violation only if it is late in every try.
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
from tests.long.history.lock_worker import now_ns
from tests.long.history.mutants import HISTORY_MUTANTS
from tests.long.history.processes import start_worker
from tests.long.history.result import HistoryResult
from tests.support.clients import SLACK, eventually, raw
from tests.support.proxy import FaultProxy
from tests.system.simulation.mutants import mutated

__all__ = ["run_fairness_history"]

NAME = "turns"
HOLD, ONE_WAY_DELAY = 0.05 * SLACK, 0.004  # seconds: the hold time, and a remote process's latency
MAX_MISSED_TURNS, MAX_TRIES = 20, 5


class Case(NamedTuple):
    """A fairness scenario: each process's wait mode in arrival order, a fault, and the allowed idle time.

    The first process has ``queue_entries`` entries in the queue. It is the one that is stopped or killed.
    """

    wait_modes: tuple[str, ...]
    fault: str = ""
    max_idle: float = 2.0
    queue_entries: int = 1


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


class CaseRun:
    """One run of a `Case`. Closing the ExitStack stops its processes and servers."""

    def __init__(self, stack: ExitStack, case: Case, mutant: str | None, number: int) -> None:
        self.case = case
        self.nodes = stack.enter_context(LocalNodes(3 if case.fault == "node stopped" else 1))
        self.proxy = stack.enter_context(FaultProxy(self.nodes[0]))
        self.proxy.delay(ONE_WAY_DELAY, ONE_WAY_DELAY)
        self.log = Path(stack.enter_context(tempfile.TemporaryDirectory()), "blocks")
        self.log.touch()
        self.workers: list[Popen[str]] = []
        for node in self.nodes:
            raw(node, "SET", NAME, "foreign", "PX", 600_000)
            raw(node, "ACL", "SETUSER", "plain", "on", ">secret", f"~{NAME}", "+@all")
        for index, mode in enumerate(case.wait_modes):
            url_prefix = "redis://plain:secret@" if "without rights" in mode else "redis://"
            servers = [self.proxy] if "far" in mode else self.nodes
            settings = {
                "urls": [one.url.replace("redis://", url_prefix) for one in servers], "log": str(self.log),
                "name": index, "queue_entries": 1 if index else case.queue_entries, "mutant": mutant,
                "waiting": "tracking" if "tracking" in mode else None,
                "engine_kind": "pure" if mutant or (number + index) % 2 else "native",
            }  # fmt: skip
            self.workers.append(start_worker(stack, settings, "fairness"))
            eventually(self._are_all_listening, 60, "the processes wait")

    def _are_all_listening(self) -> bool:
        listeners = raw(self.nodes[0], "INFO", "clients")["tracking_clients"]
        return bool(listeners >= len(self.workers) + self.case.queue_entries - 1)

    def blocks(self) -> list[Claim]:
        lines = map(str.split, self.log.read_text().splitlines())
        return sorted(Claim(NAME, int(start), int(end), name) for start, end, name in lines)

    def free_lock(self) -> None:
        """Inject the case's fault, then delete the lock's key so that the waiters can acquire it."""
        fault, nodes = self.case.fault, list(self.nodes)
        if fault in ("stalled", "frozen", "killed"):
            self.workers[0].send_signal(signal.SIGKILL if fault == "killed" else signal.SIGSTOP)
        elif fault == "node stopped":
            nodes.sort(key=lambda node: node.url)  # the first node has the queue
            nodes.pop(0).pause()
        elif fault == "message lost":
            self._silence_listener()
        for node in nodes:
            raw(node, "DEL", NAME)

    def _silence_listener(self) -> None:
        """Drop all traffic on the waiter's listener connection, from its next PTTL on.

        A waiter also sends one PTTL on its request connection, when it inspects the key. That PTTL must pass.
        """

        def pttl_calls() -> int:
            return int(raw(self.nodes[0], "INFO", "commandstats").get("cmdstat_pttl", {}).get("calls", 0))

        eventually(lambda: pttl_calls() >= 2, 10, "the waiter has queried the key's TTL")
        self.proxy.drop_reply("PTTL", then="silence")
        eventually(lambda: self.proxy.replies_lost, 10, "the reply to the next TTL query is dropped")

    def timing_failures(self) -> Iterator[str]:
        """Let the processes take turns, and yield a message for each missed deadline or starved process."""
        case, limit_ns = self.case, self.case.max_idle * SLACK * 1e9
        max_missed = MAX_MISSED_TURNS + len(case.wait_modes) - 1
        checks_turns = case.fault in ("", "stalled")
        self.free_lock()
        freed_ns = now_ns()
        while len(blocks := self.blocks()) < (2 * max_missed if checks_turns else 5):
            # Resume the stalled process once another has acquired the lock, and its queue entry is gone.
            if blocks and case.fault == "stalled":
                self.workers[0].send_signal(signal.SIGCONT)
            if now_ns() > (blocks[-1].end if blocks else freed_ns) + limit_ns + HOLD * 1e9:
                yield f"the lock is unused for more than {limit_ns / 1e9} s"
                return
            time.sleep(0.02)
        for index, mode in enumerate(case.wait_modes if checks_turns else ()):
            runs = itertools.groupby(block.holder == str(index) for block in blocks)
            if (missed := max(len(list(run)) * (not is_own) for is_own, run in runs)) > max_missed:
                yield f"process {index} ({mode}) has missed {missed} turns"


def run_fairness_history(mutant: str | None) -> HistoryResult:
    """Record and check each case. With a mutant, the first violation is enough."""
    event_counts, violations = Counter[str](), list[str]()
    for number, (name, case) in enumerate(CASES.items()):
        for _ in range(MAX_TRIES):
            with ExitStack() as stack:
                case_run = CaseRun(stack, case, mutant, number)
                timing_failures, blocks = list(case_run.timing_failures()), case_run.blocks()
                exited = [one for one in case_run.workers if one.poll() not in (None, -signal.SIGKILL)]
                # A crash, such as from an outdated mutant, must not count as a detected violation.
                if exited:
                    raise RuntimeError(f"a worker has ended:\n{exited[0].communicate()[1][-3000:]}")
            violations += [f"{one} and {other} overlap" for one, other in overlaps(blocks)]
            event_counts.update({"turns": len(blocks), f"late tries of {name!r}": len(timing_failures[:1])})
            if not timing_failures:
                break
        violations += [f"{name}: {failure}" for failure in timing_failures]
        if violations and mutant is not None:
            break
    return HistoryResult("turns", violations, +event_counts, {})


def acquire_in_loop(settings: dict[str, Any], entry_index: int) -> None:
    # A different client name gives each thread its own engine and queue entry.
    urls = [f"{url}?client_name=place{entry_index}" for url in settings["urls"]]
    options = {"engine": settings["engine_kind"], "waiting": settings["waiting"]}
    with open(settings["log"], "a", buffering=1) as log:
        while True:
            with Lock(urls[0], NAME, **options) if len(urls) == 1 else RedLock(urls, NAME, **options):
                start = now_ns()
                time.sleep(HOLD)
                log.write(f"{start} {now_ns()} {settings['name']}\n")


if __name__ == "__main__":
    logging.getLogger("redbolt").setLevel(logging.ERROR)
    settings = json.loads(sys.argv[1])
    with mutated(settings["mutant"], HISTORY_MUTANTS):
        for other in range(1, settings["queue_entries"]):
            threading.Thread(target=acquire_in_loop, args=(settings, other), daemon=True).start()
        acquire_in_loop(settings, 0)
