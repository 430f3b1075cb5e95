"""Shared by the tests of ReentrantLock under faults."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from redbolt import NodesUnavailable, ReentrantLock, ReleaseUnconfirmed
from tests.support.clients import SLACK, eventually, raw
from tests.support.faults import T

E = 0.5 * SLACK
"""How late a thread may be scheduled; what is measured here would be seconds if it went wrong."""
LATCHES = "redisson_unlock_latch:*"


def through(url: str, engine_kind: str, timeout: float = 10, **options: Any) -> ReentrantLock:
    """A lock on this URL, with the node timeout `T` and a short pause between tries."""
    given: dict[str, Any] = {"node_timeout": T, "sleep": 0.01, "engine": engine_kind} | options
    return ReentrantLock(url, "name", timeout, **given)


def warm(lock: ReentrantLock) -> None:
    """Open a connection, and load all scripts into the server."""
    lock.acquire()
    lock.acquire()
    lock.release()
    lock.release()
    latches_gone(lock.nodes[0].port)


def latches_gone(port: int) -> None:
    eventually(lambda: raw(f"redis://127.0.0.1:{port}", "KEYS", LATCHES) == [], 2, "the latches are gone")


def repeated(verb: Callable[[], Any], limit: float = 5) -> Any:
    """Repeat the call until the server replies again: a reconnect takes some time."""

    def done() -> tuple[Any]:
        try:
            return (verb(),)
        except (NodesUnavailable, ReleaseUnconfirmed) as trouble:
            raise AssertionError(trouble) from trouble

    return eventually(done, limit, "the server answers again")[0]
