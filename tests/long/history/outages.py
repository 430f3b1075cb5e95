"""Faults on one hot lock, all shorter than its default lease. After each, the lock must get a new holder.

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

from redbolt._locks.redis.waiting.server_queue import keys_of_queue
from redbolt.local import LocalNode, LocalNodes
from tests.long.history.faults import MAX_FAULT_SECONDS, FaultInjector
from tests.long.history.transaction_worker import LOCK, NUMBER
from tests.support.clients import eventually, raw

__all__ = ["OutageInjector", "pause_if_requested", "slowly_loading_node"]

MIN_PAUSE, MAX_PAUSE = 0.8, 1.5  # seconds
NEW_HOLDER_TIMEOUT = 10.0  # seconds without a new holder; a third of the default lease
PROXY_ERRORS = ("ERR Connection timed out", "ERR Connection reset by peer", "upstream failure", "ERR gateway")
"""The error replies of twemproxy and Envoy, and one that redbolt does not know."""
_COUNTED_COMMANDS = {"messages to waiters": "publish", "attempts ahead": "bzpopmin"}
_TOKEN_AND_TTL = "return {redis.call('GET', KEYS[1]), redis.call('PTTL', KEYS[1])}"


def slowly_loading_node(stack: ExitStack, *more_config: str) -> LocalNode:
    """Start a node that needs 20 seconds for a restart, unless its ``key-load-delay`` is set to 0."""
    config = ("--key-load-delay", "10000", "--loading-process-events-interval-bytes", "1024")
    node = stack.enter_context(LocalNodes(1, aof=True, config=(*config, *more_config)))[0]
    raw(
        node,
        "MSET",
        *[argument for index in range(2000) for argument in (f"ballast:{index}", os.urandom(1024))],
    )
    # Compact the AOF into a snapshot: a server sends LOADING errors while it loads a snapshot, but rarely
    # while it replays a log.
    raw(node, "BGREWRITEAOF")
    eventually(lambda: not raw(node, "INFO", "persistence")["aof_rewrite_in_progress"], 30)
    return node


def pause_if_requested(folder: Path, form: str) -> None:
    """Called by a holder: block here if the fault injector requests it for this process and form of block."""
    paused_file = folder / f"caught {os.getpid()}"
    with suppress(FileNotFoundError):
        (folder / f"wanted {os.getpid()} {form}").rename(paused_file)
        while paused_file.exists():
            time.sleep(0.002)


def _becomes_true_within(seconds: float, condition: Callable[[], object]) -> bool:
    deadline = time.monotonic() + seconds
    while not (is_true := bool(condition())) and time.monotonic() < deadline:
        time.sleep(0.002)
    return is_true


class OutageInjector(FaultInjector):
    """Injects the faults that the module describes. ``folder`` is shared with the workers; the other
    arguments are those of `FaultInjector`.

    Attributes:
        violations: the locks that have stayed taken without a holder.
    """

    loading_error_timeout = 5.0  # seconds

    def __init__(self, folder: Path, *targets: Any) -> None:
        self._folder = folder
        self.violations: list[str] = []
        self._round_robin = itertools.count()
        super().__init__(*targets)

    def _faults(self) -> dict[str, Callable[[int, float], object]]:
        base_faults = super()._faults()
        inherited = ("slowed", "scripts flushed", "clients killed", "worker stopped")
        faults = {name: base_faults[name] for name in inherited} | {
            "stopped": lambda index, seconds: self._stop_node(index, seconds * MAX_PAUSE / MAX_FAULT_SECONDS),
            "waiter killed": self._kill_waiter,
            "evicted": self._evict,
            "subscribers killed": self._kill_subscribers,
            "transactions stopped": partial(self._stop_holders, ("block", "block", "block")),
            "other holders stopped": partial(self._stop_holders, ("plain block", "update")),
            "restarted slowly": self._restart_while_held,
            "errors for commits": partial(self._reply_with_errors, "commits", b"DONE"),
            "errors for any command": partial(self._reply_with_errors, "other commands", b""),
        }
        return {name: partial(self._inject_and_check, name, fault) for name, fault in faults.items()}

    def _max_interval(self) -> float:
        return 0.2

    def _inject_and_check(self, name: str, fault: Callable[..., object], index: int, seconds: float) -> None:
        node = self._nodes[index]
        counts_before = {
            label: self._call_count(node, command) for label, command in _COUNTED_COMMANDS.items()
        }
        fault(index, seconds)
        before = raw(node, "MGET", LOCK, NUMBER)
        if before[0] and not _becomes_true_within(
            NEW_HOLDER_TIMEOUT, lambda: raw(node, "MGET", LOCK, NUMBER) != before
        ):
            self.violations.append(f"after the fault {name!r}, the lock stays taken by {before[0]!r}")
            raw(node, "DEL", LOCK)
        for label, command in _COUNTED_COMMANDS.items():
            # A restart resets the server's command counts, so the difference can be negative.
            self.event_counts[label] += max(0, self._call_count(node, command) - counts_before[label])

    def _call_count(self, node: LocalNode, command: str) -> int:
        return int(raw(node, "INFO", "commandstats").get(f"cmdstat_{command}", {}).get("calls", 0))

    # ---- holders ----

    @contextmanager
    def _paused_holder(self, form: str) -> Iterator[Popen[str]]:
        """Keep a worker inside a block of this form. Workers are chosen round-robin; see
        `pause_if_requested`.
        """
        for _ in range(3 * len(self._workers)):
            worker = self._workers[next(self._round_robin) % len(self._workers)]
            request_file = self._folder / f"wanted {worker.pid} {form}"
            paused_file = self._folder / f"caught {worker.pid}"
            request_file.touch()
            _becomes_true_within(1.0, paused_file.exists)
            request_file.unlink(missing_ok=True)
            if paused_file.exists():
                try:
                    yield worker
                finally:
                    paused_file.unlink()
                return
        raise TimeoutError(f"no worker enters a {form}")

    def _stop_holders(self, forms: tuple[str, ...], index: int, seconds: float) -> None:
        for form in forms:
            with self._paused_holder(form) as worker:
                worker.send_signal(signal.SIGSTOP)
                time.sleep(self._rng.uniform(MIN_PAUSE, MAX_PAUSE))
                worker.send_signal(signal.SIGCONT)
            self.event_counts[f"paused in {'an' if form == 'update' else 'a'} {form}"] += 1
            time.sleep(seconds)

    def _kill_waiter(self, index: int, seconds: float) -> None:
        """Kill a worker that does not hold the lock. A killed holder would block the others for a lease."""
        for _ in range(100):
            worker_index = self._rng.randrange(len(self._workers))
            worker = self._workers[worker_index]
            worker.send_signal(signal.SIGSTOP)
            time.sleep(0.3)  # let the worker's requests arrive, and its pipelined acquire time out
            token, left_ms = raw(self._nodes[index], "EVAL", _TOKEN_AND_TTL, 1, LOCK)
            others = [b":%d:" % other.pid for other in self._workers if other is not worker]
            if left_ms < 1000 or any(pid in token for pid in others):
                self._kill_and_replace(worker_index, seconds)
                return
            worker.send_signal(signal.SIGCONT)
            time.sleep(0.02)
        raise TimeoutError("each worker may hold the lock")

    # ---- the server ----

    def _restart_while_held(self, index: int, seconds: float) -> None:
        """Restart the server while the lock is held. The release fails, and the key is reloaded from disk."""
        with self._paused_holder("plain block"):
            self._nodes[index].kill()
        self._start_slowly(index, self._rng.uniform(MIN_PAUSE, MAX_PAUSE), "LOADING after a release")

    def _start_slowly(self, index: int, seconds: float, event: str) -> None:
        """Start a killed node. Its first LOADING reply counts as ``event``; it then loads for ``seconds``
        more.
        """
        node, errors = self._nodes[index], self._proxies[index][0].errors
        before = errors[b"LOADING"]
        with ThreadPoolExecutor(1) as pool:
            starting = pool.submit(node.start, empty=False)
            if _becomes_true_within(self.loading_error_timeout, lambda: errors[b"LOADING"] > before):
                self.event_counts[event] += 1
            time.sleep(seconds)
            eventually(lambda: self._load_at_full_speed(node), 30)
            starting.result()

    def _load_at_full_speed(self, node: LocalNode) -> bool:
        with suppress(redis.ConnectionError):
            return bool(raw(node, "CONFIG", "SET", "key-load-delay", 0))
        return False

    def _evict(self, index: int, seconds: float) -> None:
        for _ in range(5):
            raw(self._nodes[index], "DEL", self._rng.choice(keys_of_queue(LOCK.encode())))
            time.sleep(seconds / 5)

    def _kill_subscribers(self, index: int, seconds: float) -> None:
        raw(self._nodes[index], "CLIENT", "KILL", "TYPE", "pubsub")

    # ---- the proxy ----

    def _reply_with_errors(self, label: str, containing: bytes, index: int, seconds: float) -> None:
        proxy = self._proxies[index][0]
        before = proxy.replies_lost
        for count in range(1, 9):
            then: Literal["reset", "pass"] = self._rng.choice(("reset", "pass"))
            proxy.replace_reply(self._rng.choice(PROXY_ERRORS), containing, then)
            if not _becomes_true_within(1.0, lambda count=count: proxy.replies_lost >= before + count):
                break
            time.sleep(seconds / 8)
        proxy.clear_faults()
        self.event_counts[f"{label} answered by the proxy"] += proxy.replies_lost - before
