"""Measures for how long the machine did not run a thread, to tell a stalled machine from blocking code."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

# Prints the start and the end of each sleep that took far too long, until its input is closed.
_WITNESS = """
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


class Moment(NamedTuple):
    """A point in the life of a thread.

    Attributes:
        at: the monotonic time.
        queued: the seconds for which the thread has waited for a CPU so far; 0 if the system does not tell.
    """

    at: float
    queued: float

    @classmethod
    def now(cls) -> Moment:
        try:
            queued_ns = int(Path("/proc/thread-self/schedstat").read_bytes().split()[1])
        except OSError:
            queued_ns = 0
        return cls(time.monotonic(), queued_ns / 1e9)


class Stalls:
    """Records the stalls of the whole machine, from its creation until `stop`.

    The witness is a process: a thread would also stand still while compiled code blocks with the GIL held.
    """

    def __init__(self) -> None:
        self._spans: list[tuple[float, float]] = []
        self._witness = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _WITNESS], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._witness.stdout is not None
        assert self._witness.stdout.readline() == b"\n", "the witness has not started"

    def stop(self) -> None:
        """End the witness and collect what it saw."""
        output, _ = self._witness.communicate()
        for line in output.splitlines():
            start, end = line.split()
            self._spans.append((float(start), float(end)))

    def time_without_them(self, first: Moment, last: Moment) -> float:
        """The seconds between two moments of a thread, less those in which the machine did not run it."""
        stalled = sum(max(0.0, min(end, last.at) - max(start, first.at)) for start, end in self._spans)
        queued = last.queued - first.queued
        return last.at - first.at - max(stalled, queued)  # both may have seen the same stall
