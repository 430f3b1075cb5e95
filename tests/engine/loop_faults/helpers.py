"""Shared by the tests of loop connections under faults."""

from __future__ import annotations

import asyncio
import time
from typing import Any

from tests.support.clients import SLACK
from tests.support.event_loops import (
    Asker,
)

LONG = 20.0  # seconds: a timeout that expires only if the test moves the clock


def urls(nodes: Any) -> list[str]:
    return [node.url for node in nodes]


class Beat:
    """A task that wakes every few milliseconds, and fails the test if the loop was blocked.

    The limit is in seconds (x SLACK). The default is above what a busy machine adds, and far below LONG.
    """

    def __init__(self, limit: float = 2.0) -> None:
        self.limit = limit * SLACK
        self.longest = 0.0
        self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        while True:
            started = time.monotonic()
            await asyncio.sleep(0.005)
            self.longest = max(self.longest, time.monotonic() - started)

    async def __aenter__(self) -> Beat:
        return self

    async def __aexit__(self, *error: object) -> None:
        self._task.cancel()
        await asyncio.sleep(0)
        if error == (None, None, None):
            assert self.longest < self.limit, f"the loop stood still for {self.longest:.3f} s"


def retire(asker: Asker) -> None:
    """Close all connections, so that the scripts of the nodes end."""
    asker.close()
    asker.engine.close()
