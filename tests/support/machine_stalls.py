"""Measures for how long the machine did not run a thread, to tell a stalled machine from blocking code."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

# Prints the start and the end of each sleep that took far too long, until its input is closed.
_MONITOR_PROGRAM = """
import select, sys, time
before = time.monotonic()
print(flush=True)
is_over = False
while not is_over:
    is_over = select.select([sys.stdin], [], [], 0.005)[0]
    now = time.monotonic()
    if now - before > 0.03:
        print(before, now)
    before = now
"""


class ThreadTimestamp(NamedTuple):
    """A timestamp together with the thread's scheduler statistics.

    Attributes:
        at: the monotonic time.
        queued: the seconds for which the thread has waited for a CPU so far; 0 if the system does not tell.
    """

    at: float
    queued: float

    @classmethod
    def now(cls) -> ThreadTimestamp:
        try:
            queued_ns = int(Path("/proc/thread-self/schedstat").read_bytes().split()[1])
        except OSError:
            queued_ns = 0
        return cls(time.monotonic(), queued_ns / 1e9)


class StallMonitor:
    """Records the stalls of the whole machine, from its creation until `stop`.

    The monitor is a process, because a thread would also stall while compiled code blocks with the GIL held.
    """

    def __init__(self) -> None:
        self._spans: list[tuple[float, float]] = []
        self._start()

    def _start(self) -> None:
        self._monitor = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _MONITOR_PROGRAM],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._monitor.stdout is not None
        assert self._monitor.stdout.readline() == b"\n", "the stall monitor has not started"

    def restart(self) -> None:
        """Collect the stalls so far, and go on recording."""
        self.stop()
        self._start()

    def stop(self) -> None:
        """End the monitor process and collect the stalls that it recorded."""
        output, _ = self._monitor.communicate()
        for line in output.splitlines():
            start, end = line.split()
            self._spans.append((float(start), float(end)))

    def elapsed_without_stalls(self, first: ThreadTimestamp, last: ThreadTimestamp) -> float:
        """The seconds between two timestamps of a thread, minus the time in which the machine did
        not run it.
        """
        stalled = sum(max(0.0, min(end, last.at) - max(start, first.at)) for start, end in self._spans)
        queued = last.queued - first.queued
        return last.at - first.at - max(stalled, queued)  # no sum: both may measure the same stall
