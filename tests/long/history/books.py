"""Transactions of several processes on one server while both fail, and the check of what they have written.

The server keeps its data when it is killed. One that does not would lose what it has confirmed, which no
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
from tests.long.history.clerk import END, LAST, LATE, LIST, NUMBER, OFFER, STOCK, SUPPLIED, TOLD, entry_key
from tests.long.history.found import Found
from tests.long.history.ledger import Entry, Told, disagreements
from tests.long.history.trouble import Trouble
from tests.support.clients import SLACK, eventually, raw
from tests.support.proxy import FaultProxy

__all__ = ["ENGINES", "Books", "Way"]

ENGINES = ("native", "pure")
LEAST = {
    "written": 500,
    "refused": 20,
    "raised": 20,
    "read": 5,
    "cancelled": 5,
    "cancelled-late": 1,
    "unconfirmed or killed": 1,
    "worker killed": 1,
}


class Way(NamedTuple):
    """The engine of a process, and the numbers of its callers."""

    engine_kind: str
    threads: int
    tasks: int


class Books:
    """The transactions of one history, from the beginning of the ``with`` block on."""

    title, module = "transactions", "clerk"
    ways = tuple(Way(engine_kind, *callers) for engine_kind in ENGINES for callers in ((4, 0), (0, 4)))
    least = LEAST

    def __init__(self, seconds: float, mistake: str | None) -> None:
        self._seconds, self._mistake = seconds, mistake
        self._stack = ExitStack()
        self._lives = 0
        self._clerks: list[subprocess.Popen[str]] = []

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
        self._log = self._folder / TOLD
        self._log.touch()
        stack.callback(self._kill)
        for at in range(len(self.ways)):
            self._clerks.append(self._start(at))
        eventually(self._have_begun, 60, "every process writes")
        self._until = time.monotonic() + self._seconds
        self._trouble = self._start_trouble(proxies[0], proxies[1])
        stack.callback(self._trouble.end)

    def _start_node(self, stack: ExitStack) -> LocalNode:
        return stack.enter_context(LocalNodes(1, aof=True))[0]

    def _start_upstream(self, stack: ExitStack) -> LocalNode | tuple[str, int]:
        """Where the requests go behind the faults of the network."""
        return self._node

    def _start_trouble(self, near: FaultProxy, far: FaultProxy) -> Trouble:
        return Trouble([self._node], [(near, far)], self._clerks, self._start)

    def _have_begun(self) -> bool:
        begun = {line.partition(".")[0] for line in self._log.read_text().splitlines()}
        return len(begun) == len(self.ways)

    def _kill(self) -> None:
        for clerk in self._clerks:
            clerk.kill()

    def _start(self, at: int) -> subprocess.Popen[str]:
        """Start a process, or the one that takes the place of a killed one."""
        self._lives += 1
        settings = {
            **self.ways[at]._asdict(), "name": f"{at}.{self._lives}", "folder": str(self._folder),
            "url": self._url, "node": self._node.url, "renew": at % 2 == 1, "mistake": self._mistake,
        }  # fmt: skip
        if self._mistake is not None:
            settings["engine_kind"] = "pure"
        argv = [sys.executable, "-m", f"tests.long.history.{self.module}", json.dumps(settings)]
        return subprocess.Popen(argv, stderr=subprocess.PIPE, text=True)

    def _stop(self) -> None:
        """Wait until the time is up, the faults are healed, and the processes have ended."""
        time.sleep(max(0.0, self._until - time.monotonic()))
        self._trouble.end()
        (self._folder / END).touch()
        for clerk in self._clerks:
            _, errors = clerk.communicate(timeout=60 * SLACK)
            if clerk.returncode or errors:
                raise RuntimeError(f"a clerk ended with {clerk.returncode}:\n{errors[-3000:]}")

    def end(self) -> Found:
        """Wait for the last transactions, and compare what their callers were told with what is there."""
        self._stop()
        told = {}
        for line in self._log.read_text().splitlines():
            name, what, wrote, read = line.split(" ")
            told[name] = Told(name, what, int(wrote), read)
        with redis.Redis.from_url(self._node.url, decode_responses=True) as client:
            number, last = int(client.get(NUMBER) or 0), client.get(LAST)
            keys = list(client.scan_iter(entry_key("*"), 1000))
            entries = {}
            for key, text in zip(keys, client.mget(keys) if keys else (), strict=True):
                name, _, before = text.partition(" ")
                entries[int(key.rpartition(":")[2])] = Entry(name, before)
            wrong = list(disagreements(told.values(), number, entries))
            stock, supplied = (int(value or 0) for value in client.mget(STOCK, SUPPLIED))
            if stock < 0 or stock != supplied - number:
                wrong.append(f"{number} of {supplied} were sold, and the stock is {stock}")
            if client.pttl(OFFER) == -1:
                wrong.append("an offer has come back, and does not expire")
            if late := client.get(LATE):
                wrong.append(f"{late} has committed after somebody else had got the lock")
            if client.type(LIST) != "list":
                wrong.append("a transaction has replaced a list")
            if number in entries and entries[number].name != last:
                wrong.append(f"the last name is {last!r}, and not that of the last entry")
        seen = Counter(one.what for one in told.values())
        seen["unconfirmed or killed"] = seen.pop("unconfirmed", 0) + seen.pop("begun", 0)
        for one in told.values():
            at, _, api, *_ = one.name.split(".")
            way = self.ways[int(at)]
            if one.what == "written" and way.threads and way.tasks:
                seen[f"written by {api}s of a mixed process"] += 1
        return Found(self.title, wrong, seen + self._trouble.seen, self.least)
