"""Faults of the servers, of the network, and of the processes that use the locks."""

from __future__ import annotations

import random
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, MutableSequence, Sequence
from subprocess import Popen
from typing import Literal

from redbolt.local import LocalNode
from tests.support.clients import raw
from tests.support.proxy import FaultProxy

__all__ = ["Trouble"]

LONGEST = 0.4  # seconds
FAR = 0.06  # seconds that replies to distant workers are delayed


class Trouble(threading.Thread):
    """Causes one fault after another, sometimes several at once, until `end` is called.

    Args:
        nodes, proxies, workers: the targets of the faults. Each node has one proxy for near workers, and one
            for distant ones.
        replace: starts a new worker in the place of a killed one. Then workers are killed, too, and the nodes
            keep their data when they are restarted. Default: they are restarted empty.

    Attributes:
        seen: how often each fault has occurred.
    """

    def __init__(
        self,
        nodes: Sequence[LocalNode],
        proxies: Sequence[tuple[FaultProxy, FaultProxy]],
        workers: MutableSequence[Popen[str]],
        replace: Callable[[int], Popen[str]] | None = None,
    ) -> None:
        super().__init__()
        self._rng = random.Random(7)
        self._nodes, self._proxies, self._workers = nodes, proxies, workers
        self._replace = replace
        self._over = threading.Event()
        self._busy: set[int] = set()
        for _, far in proxies:
            far.delay(down=FAR)
        self.seen: Counter[str] = Counter()
        self._errors: list[Exception] = []
        self.faults = self._faults()
        self.start()

    def _faults(self) -> dict[str, Callable[[int, float], object]]:
        faults: dict[str, Callable[[int, float], object]] = {
            "stopped": self._stop_node,
            "restarted": self._restart,
            "cut": self._cut,
            "slowed": self._slow,
            "silent": self._silence,
            "reply lost": self._lose_reply,
            "scripts flushed": self._flush,
            "clients killed": self._kill_clients,
            "worker stopped": self._stop_worker,
        }
        if self._replace is not None:
            faults |= {"worker killed": self._kill_worker, "scripts unanswered": self._lose_scripts}
        return faults

    def run(self) -> None:
        threads: list[threading.Thread] = []
        while not self._over.is_set():
            what = min(self.faults, key=lambda one: (self.seen[one] // 2, self._rng.random()))
            free = [at for at in range(len(self._nodes)) if at not in self._busy]
            if free:
                at = self._rng.choice(free)
                self._busy.add(at)
                self.seen[what] += 1
                threads.append(
                    threading.Thread(target=self._do, args=(what, at, self._rng.uniform(0, LONGEST)))
                )
                threads[-1].start()
            self._over.wait(self._rng.uniform(0, self._longest_gap()))
        for thread in threads:
            thread.join()

    def _longest_gap(self) -> float:
        """The most seconds until the next fault, if a node is free for it."""
        return 0.25 if self._replace is None else 1.0

    def _do(self, what: str, at: int, seconds: float) -> None:
        try:
            self.faults[what](at, seconds)
        except Exception as error:
            self._errors.append(error)
        finally:
            self._busy.discard(at)

    def end(self) -> None:
        """Stop causing faults. All faults are healed when this returns; it raises if one has failed."""
        self._over.set()
        self.join()
        errors, self._errors = self._errors, []
        if errors:
            raise ExceptionGroup("some faults could not be caused", errors)

    def _stop_node(self, at: int, seconds: float) -> None:
        self._nodes[at].pause()
        time.sleep(seconds)
        self._nodes[at].resume()

    def _restart(self, at: int, seconds: float) -> None:
        self._nodes[at].kill()
        self._nodes[at].start(empty=self._replace is None)

    def _through(self, at: int, seconds: float, *faults: Callable[[FaultProxy], object]) -> None:
        for proxy in self._proxies[at]:
            for fault in faults:
                fault(proxy)
        time.sleep(seconds)
        near, far = self._proxies[at]
        near.clear_faults()
        far.clear_faults()
        far.delay(down=FAR)

    def _cut(self, at: int, seconds: float) -> None:
        self._through(at, seconds, FaultProxy.refuse, FaultProxy.reset_connections)

    def _slow(self, at: int, seconds: float) -> None:
        up, down = self._rng.choice(((0.0, 0.045), (0.02, 0.02), (0.1, 0.0)))
        self._through(at, seconds, lambda proxy: proxy.delay(up, down))

    def _silence(self, at: int, seconds: float) -> None:
        self._through(at, seconds, FaultProxy.blackhole)

    def _lose_reply(self, at: int, seconds: float) -> None:
        then: Literal["silence", "reset"] = self._rng.choice(("silence", "reset"))
        self._through(at, seconds, lambda proxy: proxy.drop_reply(then=then))

    def _lose_scripts(self, at: int, seconds: float) -> None:
        """The replies to several scripts are lost, such as those of commits."""
        for _ in range(5):
            for command in ("EVAL", "EVALSHA"):
                self._proxies[at][0].drop_reply(command, then="reset")
            time.sleep(seconds / 5)
        self._proxies[at][0].clear_faults()

    def _flush(self, at: int, seconds: float) -> None:
        raw(self._nodes[at], "SCRIPT", "FLUSH")

    def _kill_clients(self, at: int, seconds: float) -> None:
        raw(self._nodes[at], "CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")

    def _stop_worker(self, at: int, seconds: float) -> None:
        """Stop a worker process, sometimes for longer than a lease."""
        worker = self._rng.choice(self._workers)
        worker.send_signal(signal.SIGSTOP)
        time.sleep(3 * seconds)
        worker.send_signal(signal.SIGCONT)

    def _kill_worker(self, at: int, seconds: float) -> None:
        self._kill_and_replace(self._rng.randrange(len(self._workers)), seconds)

    def _kill_and_replace(self, place: int, seconds: float) -> None:
        assert self._replace is not None
        worker = self._workers[place]
        if worker.poll() is None:
            worker.kill()
            worker.communicate()
            time.sleep(seconds)
            self._workers[place] = self._replace(place)
