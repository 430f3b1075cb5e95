"""Pins this process and the servers to CPU cores.

If client and servers run on different cores, each message wakes a core. Where idle cores wake slowly (virtual
machines), that is most of a cycle. On one core, a cycle is the computing time of client and server. Without
pinning the scheduler mixes both cases, and a difference of 10 % between two rows is not visible.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress

import redis

__all__ = ["CpuPinning", "can_pin"]


def can_pin() -> bool:
    """Return whether this system can pin processes and has enough cores."""
    return hasattr(os, "sched_setaffinity") and len(os.sched_getaffinity(0)) > 1


class CpuPinning:
    """Pins this process and the local servers to CPU cores. `close` removes the pinning."""

    def __init__(self, urls: Sequence[str]) -> None:
        if not can_pin():
            raise SystemExit("--pin: this system does not support CPU pinning, or has only one core")
        self._all_cores = sorted(os.sched_getaffinity(0))
        self._server_pids = []
        for url in urls:
            with redis.Redis.from_url(url) as client:
                self._server_pids.append(client.info("server")["process_id"])

    def pin(self, mode: str) -> None:
        """Pin this process to the first core, the servers to the others ("apart") or the same ("together").

        "free" allows all cores for all processes.
        """
        if mode == "free":
            self.close()
            return
        first, *others = self._all_cores
        for pid in self._server_pids:
            _set_affinity(pid, others if mode == "apart" else [first])
        _set_affinity(os.getpid(), [first])

    def close(self) -> None:
        """Remove the CPU pinning from this process and the servers."""
        for pid in (*self._server_pids, os.getpid()):
            _set_affinity(pid, self._all_cores)


def _set_affinity(pid: int, cores: Iterable[int]) -> None:
    for thread in os.listdir(f"/proc/{pid}/task"):
        with suppress(ProcessLookupError):  # the thread has ended meanwhile
            os.sched_setaffinity(int(thread), cores)
