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

__all__ = ["FaultInjector"]

MAX_FAULT_SECONDS = 0.4  # seconds
REMOTE_DELAY = 0.06  # seconds that replies to distant workers are delayed


class FaultInjector(threading.Thread):
    """Causes one fault after another, sometimes several at once, until `end` is called.

    Args:
        nodes, proxies, workers: the targets of the faults. Each node has one proxy for near workers, and one
            for distant ones.
        replace_worker: starts a replacement for a killed worker. If given, workers are killed too, and the
            nodes keep their data when they are restarted. Default: they are restarted empty.

    Attributes:
        event_counts: how often each fault has occurred.
    """

    def __init__(
        self,
        nodes: Sequence[LocalNode],
        proxies: Sequence[tuple[FaultProxy, FaultProxy]],
        workers: MutableSequence[Popen[str]],
        replace_worker: Callable[[int], Popen[str]] | None = None,
    ) -> None:
        super().__init__()
        self._rng = random.Random(7)
        self._nodes, self._proxies, self._workers = nodes, proxies, workers
        self._replace_worker = replace_worker
        self._stopping = threading.Event()
        self._faulty_nodes: set[int] = set()
        for _, far in proxies:
            far.delay(down=REMOTE_DELAY)
        self.event_counts: Counter[str] = Counter()
        self._errors: list[Exception] = []
        self.faults = self._faults()
        self.start()

    def _faults(self) -> dict[str, Callable[[int, float], object]]:
        faults: dict[str, Callable[[int, float], object]] = {
            "stopped": self._stop_node,
            "restarted": self._restart,
            "cut": self._disconnect,
            "slowed": self._add_latency,
            "silent": self._blackhole,
            "reply lost": self._lose_reply,
            "scripts flushed": self._flush_scripts,
            "clients killed": self._kill_clients,
            "worker stopped": self._stop_worker,
        }
        if self._replace_worker is not None:
            faults |= {"worker killed": self._kill_worker, "scripts unanswered": self._lose_script_replies}
        return faults

    def run(self) -> None:
        threads: list[threading.Thread] = []
        while not self._stopping.is_set():
            fault = min(self.faults, key=lambda one: (self.event_counts[one] // 2, self._rng.random()))
            healthy = [index for index in range(len(self._nodes)) if index not in self._faulty_nodes]
            if healthy:
                index = self._rng.choice(healthy)
                self._faulty_nodes.add(index)
                self.event_counts[fault] += 1
                threads.append(
                    threading.Thread(
                        target=self._inject, args=(fault, index, self._rng.uniform(0, MAX_FAULT_SECONDS))
                    )
                )
                threads[-1].start()
            self._stopping.wait(self._rng.uniform(0, self._max_interval()))
        for thread in threads:
            thread.join()

    def _max_interval(self) -> float:
        """Return the maximum delay in seconds between two attempts to inject a fault."""
        return 0.25 if self._replace_worker is None else 1.0

    def _inject(self, fault: str, index: int, seconds: float) -> None:
        try:
            self.faults[fault](index, seconds)
        except Exception as error:
            self._errors.append(error)
        finally:
            self._faulty_nodes.discard(index)

    def end(self) -> None:
        """Stop injecting faults, and wait until all have ended. Raises if an injection has failed."""
        self._stopping.set()
        self.join()
        errors, self._errors = self._errors, []
        if errors:
            raise ExceptionGroup("some faults could not be caused", errors)

    def _stop_node(self, index: int, seconds: float) -> None:
        self._nodes[index].pause()
        time.sleep(seconds)
        self._nodes[index].resume()

    def _restart(self, index: int, seconds: float) -> None:
        self._nodes[index].kill()
        self._nodes[index].start(empty=self._replace_worker is None)

    def _inject_proxy_faults(
        self, index: int, seconds: float, *faults: Callable[[FaultProxy], object]
    ) -> None:
        for proxy in self._proxies[index]:
            for fault in faults:
                fault(proxy)
        time.sleep(seconds)
        near, far = self._proxies[index]
        near.clear_faults()
        far.clear_faults()
        far.delay(down=REMOTE_DELAY)

    def _disconnect(self, index: int, seconds: float) -> None:
        self._inject_proxy_faults(index, seconds, FaultProxy.refuse, FaultProxy.reset_connections)

    def _add_latency(self, index: int, seconds: float) -> None:
        up, down = self._rng.choice(((0.0, 0.045), (0.02, 0.02), (0.1, 0.0)))
        self._inject_proxy_faults(index, seconds, lambda proxy: proxy.delay(up, down))

    def _blackhole(self, index: int, seconds: float) -> None:
        self._inject_proxy_faults(index, seconds, FaultProxy.blackhole)

    def _lose_reply(self, index: int, seconds: float) -> None:
        then: Literal["silence", "reset"] = self._rng.choice(("silence", "reset"))
        self._inject_proxy_faults(index, seconds, lambda proxy: proxy.drop_reply(then=then))

    def _lose_script_replies(self, index: int, seconds: float) -> None:
        """The replies to several scripts are lost, such as those of commits."""
        for _ in range(5):
            for command in ("EVAL", "EVALSHA"):
                self._proxies[index][0].drop_reply(command, then="reset")
            time.sleep(seconds / 5)
        self._proxies[index][0].clear_faults()

    def _flush_scripts(self, index: int, seconds: float) -> None:
        raw(self._nodes[index], "SCRIPT", "FLUSH")

    def _kill_clients(self, index: int, seconds: float) -> None:
        raw(self._nodes[index], "CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")

    def _stop_worker(self, index: int, seconds: float) -> None:
        """Stop a worker process, sometimes for longer than a lease."""
        worker = self._rng.choice(self._workers)
        worker.send_signal(signal.SIGSTOP)
        time.sleep(3 * seconds)
        worker.send_signal(signal.SIGCONT)

    def _kill_worker(self, index: int, seconds: float) -> None:
        self._kill_and_replace(self._rng.randrange(len(self._workers)), seconds)

    def _kill_and_replace(self, worker_index: int, seconds: float) -> None:
        assert self._replace_worker is not None
        worker = self._workers[worker_index]
        if worker.poll() is None:
            worker.kill()
            worker.communicate()
            time.sleep(seconds)
            self._workers[worker_index] = self._replace_worker(worker_index)
