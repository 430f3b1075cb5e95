"""The sales of `tests.history.books` by processes with one caller each and default settings.

They wait in the queue on the server. Meanwhile the queue is evicted, subscriptions end, messages are late,
and processes are stopped and killed.
"""

from __future__ import annotations

import os
import random
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from subprocess import Popen
from typing import Any

from redbolt import Lock, LockError
from redbolt._waiting.server_queue import keys_of_queue
from tests.history.books import Books
from tests.history.clerk import LOCK, Clerk, main
from tests.history.found import Found
from tests.history.trouble import Trouble
from tests.support.clients import raw

__all__ = ["play_hot_lock"]

LEAST = {"written": 50, "messages to waiters": 20, "evicted": 1}


class _Trouble(Trouble):
    def _faults(self) -> dict[str, Callable[[int, float], object]]:
        usual = super()._faults()
        kept = {
            name: usual[name] for name in ("slowed", "scripts flushed", "worker stopped", "worker killed")
        }
        return kept | {"evicted": self._evict, "subscribers killed": self._kill_subscribers}

    def _evict(self, at: int, seconds: float) -> None:
        for _ in range(5):
            raw(self._nodes[at], "DEL", random.choice(keys_of_queue(LOCK.encode())))
            time.sleep(seconds / 5)

    def _kill_subscribers(self, at: int, seconds: float) -> None:
        raw(self._nodes[at], "CLIENT", "KILL", "TYPE", "pubsub")

    def _may_kill(self, worker: Popen[str]) -> bool:
        """Spare the holder, which would stop the others for a whole lease."""
        worker.send_signal(signal.SIGSTOP)
        time.sleep(0.1)  # what it has sent arrives
        node = self._nodes[0]
        may_hold = f":{worker.pid}:" in str(raw(node, "GET", LOCK)) and raw(node, "PTTL", LOCK) > 1000
        if may_hold:
            worker.send_signal(signal.SIGCONT)
        return not may_hold


class _Books(Books):
    title, module = "transactions on a hot lock", "hot_lock"
    trouble, least = _Trouble, LEAST

    def end(self) -> Found:
        found = super().end()
        published = raw(self._node, "INFO", "commandstats").get("cmdstat_publish", {})
        found.seen["messages to waiters"] = published.get("calls", 0)
        return found


class _Clerk(Clerk):
    callers = 1
    has_default_lease = True

    def __init__(self, settings: dict[str, Any]) -> None:
        super().__init__(settings)
        # Another setting gives it an engine, and a place in the queue, of its own.
        url = f"{settings['url']}?socket_connect_timeout=9"
        self.impatient = Lock(url, LOCK, engine=settings["engine_kind"], blocking_timeout=0.05)

    def give_up_waiting(self) -> None:
        """Join the queue now and then, and quit it if a block takes long."""
        while not os.path.exists(self.end):
            with suppress(LockError), self.impatient:
                pass
            time.sleep(random.uniform(0, 0.8))

    def run(self) -> None:
        threading.Thread(target=self.give_up_waiting).start()
        super().run()


def play_hot_lock(seconds: float, mistake: str | None) -> Found:
    """Record and check one history."""
    with _Books(seconds, mistake) as books:
        return books.end()


if __name__ == "__main__":
    main(_Clerk)
