"""Faults around one hot lock that its default lease outlasts. After each, the lock must get a new holder.

Holders and the server are stopped for up to 1.5 seconds. The server restarts with its data, and answers
``LOADING`` for a while. A proxy answers with errors of its own, although the server has executed the command.
The queue is evicted, connections end, messages are late, and waiters are killed.
"""

from __future__ import annotations

import itertools
import os
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from subprocess import Popen
from typing import Any, Literal

import redis

from redbolt._waiting.server_queue import keys_of_queue
from redbolt.local import LocalNode, LocalNodes
from tests.long.history.clerk import LOCK, NUMBER
from tests.long.history.trouble import LONGEST, Trouble
from tests.support.clients import eventually, raw

__all__ = ["Outages", "slowly_loading_node", "wait_if_wanted"]

SHORTEST_PAUSE, LONGEST_PAUSE = 0.8, 1.5  # seconds
ABANDONED = 10.0  # seconds without a new holder; a third of the default lease
PROXY_ERRORS = ("ERR Connection timed out", "ERR Connection reset by peer", "upstream failure", "ERR gateway")
"""What twemproxy and Envoy say, and a text that redbolt does not know."""
_COUNTED = {"messages to waiters": "publish", "attempts ahead": "bzpopmin"}
_TOKEN_AND_TTL = "return {redis.call('GET', KEYS[1]), redis.call('PTTL', KEYS[1])}"


def slowly_loading_node(stack: ExitStack, *more_config: str) -> LocalNode:
    """Start a node that needs 20 seconds for a restart, unless its ``key-load-delay`` is set to 0."""
    config = ("--key-load-delay", "10000", "--loading-process-events-interval-bytes", "1024")
    node = stack.enter_context(LocalNodes(1, aof=True, config=(*config, *more_config)))[0]
    raw(node, "MSET", *[word for at in range(2000) for word in (f"ballast:{at}", os.urandom(1024))])
    raw(node, "BGREWRITEAOF")  # a server answers between the keys of a snapshot, but rarely within a log
    eventually(lambda: not raw(node, "INFO", "persistence")["aof_rewrite_in_progress"], 30)
    return node


def wait_if_wanted(folder: Path, form: str) -> None:
    """In a holder: stay here for a fault, if one waits for this process in this form of block."""
    caught = folder / f"caught {os.getpid()}"
    with suppress(FileNotFoundError):
        (folder / f"wanted {os.getpid()} {form}").rename(caught)
        while caught.exists():
            time.sleep(0.002)


def _holds_within(seconds: float, condition: Callable[[], object]) -> bool:
    until = time.monotonic() + seconds
    while not (holds := bool(condition())) and time.monotonic() < until:
        time.sleep(0.002)
    return holds


class Outages(Trouble):
    """See the module. ``folder`` is shared with the workers; the other arguments are those of `Trouble`.

    Attributes:
        wrong: the locks that have stayed taken without a holder.
    """

    loading_shows_within = 5.0  # seconds

    def __init__(self, folder: Path, *targets: Any) -> None:
        self._folder = folder
        self.wrong: list[str] = []
        self._turns = itertools.count()
        super().__init__(*targets)

    def _faults(self) -> dict[str, Callable[[int, float], object]]:
        usual = super()._faults()
        kept = ("slowed", "scripts flushed", "clients killed", "worker stopped")
        faults = {name: usual[name] for name in kept} | {
            "stopped": lambda at, seconds: self._stop_node(at, seconds * LONGEST_PAUSE / LONGEST),
            "waiter killed": self._kill_waiter,
            "evicted": self._evict,
            "subscribers killed": self._kill_subscribers,
            "transactions stopped": partial(self._stop_holders, ("block", "block", "block")),
            "other holders stopped": partial(self._stop_holders, ("plain block", "update")),
            "restarted slowly": self._restart_under_a_holder,
            "errors for commits": partial(self._answer_with_errors, "commits", b"DONE"),
            "errors for any command": partial(self._answer_with_errors, "other commands", b""),
        }
        return {name: partial(self._cause_and_check, name, fault) for name, fault in faults.items()}

    def _longest_gap(self) -> float:
        return 0.2

    def _cause_and_check(self, name: str, fault: Callable[..., object], at: int, seconds: float) -> None:
        node = self._nodes[at]
        counted = {what: self._calls(node, command) for what, command in _COUNTED.items()}
        fault(at, seconds)
        before = raw(node, "MGET", LOCK, NUMBER)
        if before[0] and not _holds_within(ABANDONED, lambda: raw(node, "MGET", LOCK, NUMBER) != before):
            self.wrong.append(f"after the fault {name!r}, the lock stays taken by {before[0]!r}")
            raw(node, "DEL", LOCK)
        for what, command in _COUNTED.items():
            self.seen[what] += max(0, self._calls(node, command) - counted[what])  # restarts reset it

    def _calls(self, node: LocalNode, command: str) -> int:
        return int(raw(node, "INFO", "commandstats").get(f"cmdstat_{command}", {}).get("calls", 0))

    # ---- holders ----

    @contextmanager
    def _holder(self, form: str) -> Iterator[Popen[str]]:
        """Keep a worker inside a block of this form. The workers take turns; see `wait_if_wanted`."""
        for _ in range(3 * len(self._workers)):
            worker = self._workers[next(self._turns) % len(self._workers)]
            wanted = self._folder / f"wanted {worker.pid} {form}"
            caught = self._folder / f"caught {worker.pid}"
            wanted.touch()
            _holds_within(1.0, caught.exists)
            wanted.unlink(missing_ok=True)
            if caught.exists():
                try:
                    yield worker
                finally:
                    caught.unlink()
                return
        raise TimeoutError(f"no worker enters a {form}")

    def _stop_holders(self, forms: tuple[str, ...], at: int, seconds: float) -> None:
        for form in forms:
            with self._holder(form) as worker:
                worker.send_signal(signal.SIGSTOP)
                time.sleep(self._rng.uniform(SHORTEST_PAUSE, LONGEST_PAUSE))
                worker.send_signal(signal.SIGCONT)
            self.seen[f"paused in {'an' if form == 'update' else 'a'} {form}"] += 1
            time.sleep(seconds)

    def _kill_waiter(self, at: int, seconds: float) -> None:
        """Kill a worker that does not hold the lock: a holder would stop the others for a whole lease."""
        for _ in range(100):
            place = self._rng.randrange(len(self._workers))
            worker = self._workers[place]
            worker.send_signal(signal.SIGSTOP)
            time.sleep(0.3)  # what it has sent arrives, and an attempt ahead ends
            token, left_ms = raw(self._nodes[at], "EVAL", _TOKEN_AND_TTL, 1, LOCK)
            others = [b":%d:" % other.pid for other in self._workers if other is not worker]
            if left_ms < 1000 or any(pid in token for pid in others):
                self._kill_and_replace(place, seconds)
                return
            worker.send_signal(signal.SIGCONT)
            time.sleep(0.02)
        raise TimeoutError("each worker may hold the lock")

    # ---- the server ----

    def _restart_under_a_holder(self, at: int, seconds: float) -> None:
        """The holder's release finds the server down or loading, and its key comes back with the data."""
        with self._holder("plain block"):
            self._nodes[at].kill()
        self._start_slowly(at, self._rng.uniform(SHORTEST_PAUSE, LONGEST_PAUSE), "LOADING after a release")

    def _start_slowly(self, at: int, seconds: float, event: str) -> None:
        """Start a killed node. It loads for ``seconds`` more after it has said so, which is ``event``."""
        node, errors = self._nodes[at], self._proxies[at][0].errors
        before = errors[b"LOADING"]
        with ThreadPoolExecutor(1) as pool:
            starting = pool.submit(node.start, empty=False)
            if _holds_within(self.loading_shows_within, lambda: errors[b"LOADING"] > before):
                self.seen[event] += 1
            time.sleep(seconds)
            eventually(lambda: self._load_at_full_speed(node), 30)
            starting.result()

    def _load_at_full_speed(self, node: LocalNode) -> bool:
        with suppress(redis.ConnectionError):
            return bool(raw(node, "CONFIG", "SET", "key-load-delay", 0))
        return False

    def _evict(self, at: int, seconds: float) -> None:
        for _ in range(5):
            raw(self._nodes[at], "DEL", self._rng.choice(keys_of_queue(LOCK.encode())))
            time.sleep(seconds / 5)

    def _kill_subscribers(self, at: int, seconds: float) -> None:
        raw(self._nodes[at], "CLIENT", "KILL", "TYPE", "pubsub")

    # ---- the proxy ----

    def _answer_with_errors(self, what: str, containing: bytes, at: int, seconds: float) -> None:
        proxy = self._proxies[at][0]
        before = proxy.replies_lost
        for count in range(1, 9):
            then: Literal["reset", "pass"] = self._rng.choice(("reset", "pass"))
            proxy.replace_reply(self._rng.choice(PROXY_ERRORS), containing, then)
            if not _holds_within(1.0, lambda count=count: proxy.replies_lost >= before + count):
                break
            time.sleep(seconds / 8)
        proxy.clear_faults()
        self.seen[f"{what} answered by the proxy"] += proxy.replies_lost - before
