"""Counts the requests that servers receive during a slice, by their socket reads."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

__all__ = ["counting_requests"]


@contextmanager
def counting_requests(servers: Sequence[Any], begin: float, end: float) -> Iterator[Future[int]]:
    """Count the requests between two monotonic times, in a thread. The count is ready after the block."""

    def reads_at(when: float) -> int:
        time.sleep(max(0, when - time.monotonic()))
        return sum(server.info("stats").get("total_reads_processed", 0) for server in servers)

    def count() -> int:
        before = reads_at(begin)
        return max(0, reads_at(end) - before - len(servers))  # each INFO is a read too

    with ThreadPoolExecutor(1) as thread:
        yield thread.submit(count)
