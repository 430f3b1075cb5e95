"""Several processes run transactions on one server under faults. Afterwards their writes are checked.

The server keeps its data when it is killed. Without persistence it would lose confirmed writes, which no
client can prevent.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple, Self

import redis

from redbolt.local import LocalNode, LocalNodes
from tests.long.history.faults import FaultInjector
from tests.long.history.result import HistoryResult
from tests.long.history.transaction_checks import Entry, ReportedOutcome, inconsistencies
from tests.long.history.transaction_worker import (
    LAST,
    LATE,
    LIST,
    NUMBER,
    OFFER,
    OUTCOME_LOG,
    STOCK,
    STOP_FILE,
    SUPPLIED,
    entry_key,
)
from tests.support.clients import SLACK, eventually, raw
from tests.support.proxy import FaultProxy

__all__ = ["ENGINES", "TransactionHistory", "WorkerConfig"]

ENGINES = ("native", "pure")
MIN_EVENT_COUNTS = {
    "written": 500,
    "refused": 20,
    "raised": 20,
    "read": 5,
    "cancelled": 5,
    "cancelled-late": 1,
    "unconfirmed or killed": 1,
    "worker killed": 1,
}


class WorkerConfig(NamedTuple):
    """The engine of a worker process, and its numbers of threads and tasks."""

    engine_kind: str
    threads: int
    tasks: int


class TransactionHistory:
    """Records a history of transactions. Recording starts when the ``with`` block is entered."""

    title, module = "transactions", "transaction_worker"
    configs = tuple(
        WorkerConfig(engine_kind, *callers) for engine_kind in ENGINES for callers in ((4, 0), (0, 4))
    )
    min_event_counts = MIN_EVENT_COUNTS

    def __init__(self, seconds: float, mutant: str | None) -> None:
        self._seconds, self._mutant = seconds, mutant
        self._stack = ExitStack()
        self._spawned = 0
        self._workers: list[subprocess.Popen[str]] = []

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self._begin(stack)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def _begin(self, stack: ExitStack) -> None:
        self._node = self._start_node(stack)
        raw(self._node, "RPUSH", LIST, "one")
        self._proxies = stack.enter_context(ExitStack())
        upstream = self._start_upstream(self._proxies)
        proxies = [self._proxies.enter_context(FaultProxy(upstream)) for _ in range(2)]
        self._url = proxies[0].url
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._log = self._folder / OUTCOME_LOG
        self._log.touch()
        stack.callback(self._kill_workers)
        for index in range(len(self.configs)):
            self._workers.append(self._start_worker(index))
        eventually(self._have_all_workers_started, 60, "every process writes")
        self._deadline = time.monotonic() + self._seconds
        self._injector = self._start_injector(proxies[0], proxies[1])
        stack.callback(self._injector.end)

    def _start_node(self, stack: ExitStack) -> LocalNode:
        return stack.enter_context(LocalNodes(1, aof=True))[0]

    def _start_upstream(self, stack: ExitStack) -> LocalNode | tuple[str, int]:
        """Return the server to which the fault proxies forward requests."""
        return self._node

    def _start_injector(self, near: FaultProxy, far: FaultProxy) -> FaultInjector:
        return FaultInjector([self._node], [(near, far)], self._workers, self._start_worker)

    def _have_all_workers_started(self) -> bool:
        started = {line.partition(".")[0] for line in self._log.read_text().splitlines()}
        return len(started) == len(self.configs)

    def _kill_workers(self) -> None:
        for worker in self._workers:
            worker.kill()

    def _start_worker(self, index: int) -> subprocess.Popen[str]:
        """Start a worker process, or the replacement of a killed one."""
        self._spawned += 1
        settings = {
            **self.configs[index]._asdict(), "name": f"{index}.{self._spawned}", "folder": str(self._folder),
            "url": self._url, "node": self._node.url, "renew": index % 2 == 1, "mutant": self._mutant,
        }  # fmt: skip
        if self._mutant is not None:
            settings["engine_kind"] = "pure"
        argv = [sys.executable, "-m", f"tests.long.history.{self.module}", json.dumps(settings)]
        return subprocess.Popen(argv, stderr=subprocess.PIPE, text=True)

    def _stop(self) -> None:
        """Wait until the time is up, all faults have ended, and the workers have exited."""
        time.sleep(max(0.0, self._deadline - time.monotonic()))
        self._injector.end()
        (self._folder / STOP_FILE).touch()
        for worker in self._workers:
            _, errors = worker.communicate(timeout=60 * SLACK)
            if worker.returncode or errors:
                raise RuntimeError(f"a clerk ended with {worker.returncode}:\n{errors[-3000:]}")

    def end(self) -> HistoryResult:
        """Wait for the last transactions, and compare the reported outcomes with the data on the server."""
        self._stop()
        reports = {}
        for line in self._log.read_text().splitlines():
            name, outcome, wrote, read = line.split(" ")
            reports[name] = ReportedOutcome(name, outcome, int(wrote), read)
        with redis.Redis.from_url(self._node.url, decode_responses=True) as client:
            number, last = int(client.get(NUMBER) or 0), client.get(LAST)
            keys = list(client.scan_iter(entry_key("*"), 1000))
            entries = {}
            for key, text in zip(keys, client.mget(keys) if keys else (), strict=True):
                name, _, previous = text.partition(" ")
                entries[int(key.rpartition(":")[2])] = Entry(name, previous)
            violations = list(inconsistencies(reports.values(), number, entries))
            stock, supplied = (int(value or 0) for value in client.mget(STOCK, SUPPLIED))
            if stock < 0 or stock != supplied - number:
                violations.append(f"{number} of {supplied} were sold, and the stock is {stock}")
            if client.pttl(OFFER) == -1:
                violations.append("an offer has come back, and does not expire")
            if late := client.get(LATE):
                violations.append(f"{late} has committed after somebody else had got the lock")
            if client.type(LIST) != "list":
                violations.append("a transaction has replaced a list")
            if number in entries and entries[number].name != last:
                violations.append(f"the last name is {last!r}, and not that of the last entry")
        event_counts = Counter(report.outcome for report in reports.values())
        event_counts["unconfirmed or killed"] = event_counts.pop("unconfirmed", 0) + event_counts.pop(
            "begun", 0
        )
        for report in reports.values():
            index, _, api, *_ = report.name.split(".")
            config = self.configs[int(index)]
            if report.outcome == "written" and config.threads and config.tasks:
                event_counts[f"written by {api}s of a mixed process"] += 1
        return HistoryResult(
            self.title, violations, event_counts + self._injector.event_counts, self.min_event_counts
        )
