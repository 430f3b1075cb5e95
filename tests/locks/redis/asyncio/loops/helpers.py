"""Helpers for the event loop tests."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any

from redbolt.asyncio import Lock, RedLock, ReentrantLock
from tests.support.clients import SLACK, eventually, raw
from tests.support.event_loops import new_loop

NODE_TIMEOUT = 5.0 * SLACK
"""The node timeout in seconds, long enough not to expire on a slow machine."""

AnyLock = Lock | RedLock | ReentrantLock


def make_lock(
    urls: Sequence[str], engine_kind: str, name: str = "name", timeout: float | None = 10, **options: Any
) -> AnyLock:
    options = {"engine": engine_kind, "node_timeout": NODE_TIMEOUT, **options}
    return (
        Lock(urls[0], name, timeout, **options) if len(urls) == 1 else RedLock(urls, name, timeout, **options)
    )


def run(main: Coroutine[Any, Any, Any], loop_kind: str = "asyncio", debug: bool = True) -> Any:
    """Like `asyncio.run`, in debug mode. Errors that reach the loop are logged."""
    with asyncio.Runner(debug=debug, loop_factory=lambda: new_loop(loop_kind)) as runner:
        runner.get_loop().slow_callback_duration = 3600.0  # disables slow-callback warnings
        return runner.run(main)


def keys(urls: Sequence[str]) -> set[bytes]:
    """Return the keys on the servers, except the release receipts (``redisson_unlock_latch``)."""
    return {
        key for url in urls for key in raw(url, "KEYS", "*") if not key.startswith(b"redisson_unlock_latch")
    }


def connections(urls: Sequence[str]) -> int:
    """The number of client connections to the servers."""
    return sum(int(raw(url, "INFO", "clients")["connected_clients"]) for url in urls)


def assert_no_keys_left(urls: Sequence[str], timeout: float = 2.0) -> None:
    eventually(lambda: not keys(urls), timeout, "no key is left")


async def start_task(call: Coroutine[Any, Any, Any], iterations: int) -> asyncio.Task[Any]:
    """Start a task, and run the loop for the given number of iterations."""
    task = asyncio.create_task(call)
    for _ in range(iterations):
        await asyncio.sleep(0)
    return task
