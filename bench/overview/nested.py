"""Runs nested ``with`` blocks on a reentrant lock, and counts their round trips."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import redbolt

__all__ = ["BLOCKS", "block", "round_trips"]

BLOCKS = 10
SAMPLES = 5


@contextmanager
def block(client: Any, name: str, **options: Any) -> Iterator[None]:
    """Hold a new `ReentrantLock`, and re-enter it `BLOCKS` times in a row."""
    lock = redbolt.ReentrantLock(client, name, **options)
    with lock:
        for _ in range(BLOCKS):
            with lock:
                pass
        yield


def round_trips(client: Any, make_block: Callable[[], Any]) -> int:
    """Count the server's socket reads during one block. The server must have no other traffic."""

    def sample() -> int:
        before = client.info("stats")["total_reads_processed"]
        with make_block():
            pass
        return client.info("stats")["total_reads_processed"] - before - 1  # exclude the second INFO

    return min(sample() for _ in range(SAMPLES))
