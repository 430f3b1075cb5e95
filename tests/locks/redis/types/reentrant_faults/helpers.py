"""Shared by the tests of ReentrantLock under faults."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from redbolt import NodesUnavailable, ReentrantLock, ReleaseUnconfirmed
from tests.support.clients import SLACK, eventually, raw
from tests.support.faults import FAULT_TIMEOUT

SCHEDULING_DELAY = 0.5 * SLACK
"""The allowance for late thread scheduling. The bugs that these tests detect would add whole seconds."""
LATCHES = "redisson_unlock_latch:*"


def make_lock(url: str, engine_kind: str, timeout: float = 10, **options: Any) -> ReentrantLock:
    """Make a lock on this URL, with a short node timeout and a short backoff."""
    merged_options: dict[str, Any] = {
        "node_timeout": FAULT_TIMEOUT,
        "sleep": 0.01,
        "engine": engine_kind,
    } | options
    return ReentrantLock(url, "name", timeout, **merged_options)


def warm_up(lock: ReentrantLock) -> None:
    """Open a connection, and load all scripts into the server."""
    lock.acquire()
    lock.acquire()
    lock.release()
    lock.release()
    expect_no_latches(lock.nodes[0].port)


def expect_no_latches(port: int) -> None:
    eventually(lambda: raw(f"redis://127.0.0.1:{port}", "KEYS", LATCHES) == [], 2, "the latches are gone")


def retry_until_available(operation: Callable[[], Any], timeout: float = 5) -> Any:
    """Retry the call until the server replies again, because reconnecting takes some time."""

    def done() -> tuple[Any]:
        try:
            return (operation(),)
        except (NodesUnavailable, ReleaseUnconfirmed) as error:
            raise AssertionError(error) from error

    return eventually(done, timeout, "the server answers again")[0]
