"""Helpers for the fault tests of loop connections."""

from __future__ import annotations

import asyncio
from itertools import pairwise

from tests.support.machine_stalls import StallMonitor, ThreadTimestamp
from tests.support.timing_checks import timing_check

LONG_TIMEOUT = 20.0  # seconds: a timeout that expires only if the test moves the clock


class LoopHeartbeat:
    """A task that wakes every few milliseconds, and fails the test if the loop was blocked.

    Time in which the machine did not run the loop's thread does not count, so the limit needs no SLACK.

    Args:
        max_stall: the seconds for which the loop may be blocked at a stretch.
    """

    def __init__(self, max_stall: float = 0.4) -> None:
        self._max_stall = max_stall
        self._beats: list[ThreadTimestamp] = []

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(0.005)
            self._beats.append(ThreadTimestamp.now())

    async def __aenter__(self) -> LoopHeartbeat:
        self._stalls = StallMonitor()
        self._beats.append(ThreadTimestamp.now())
        self._task = asyncio.create_task(self._run())
        return self

    async def __aexit__(self, *error: object) -> None:
        self._beats.append(ThreadTimestamp.now())
        self._stalls.stop()
        self._task.cancel()
        await asyncio.sleep(0)

        if error == (None, None, None):
            longest = max(self._stalls.elapsed_without_stalls(*span) for span in pairwise(self._beats))
            with timing_check():
                assert longest < self._max_stall, f"the event loop was blocked for {longest:.3f} s"
