"""Measures the speedup of ``confirm_release=False`` for an uncontended lock with added round-trip time."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from socket import socket
from typing import Any

import redis
import redis.asyncio

import redbolt
import redbolt.asyncio
from bench.baselines.baseline import connect, pack
from bench.harness.runner import Plan, interleave, latency_percentiles
from bench.switch.request_rows import IDLE_TIME, LEASE, AsyncRequestRow, RequestRow

__all__ = ["ROW_COUNT", "measure"]

ROW_COUNT = 13
UNCONFIRMED = "confirm_release=False"


@contextmanager
def _one_round_trip(sock: socket, name: str) -> Iterator[None]:
    """Lock and unlock in one round trip without error handling, as a lower bound for any client."""
    key, token = name.encode(), os.urandom(16).hex().encode()
    sock.sendall(pack([b"SET", key, token, b"NX", b"PX", b"30000"]))
    while not sock.recv(4096).endswith(b"+OK\r\n"):
        pass
    yield
    sock.sendall(pack([b"DEL", key]))


def measure(urls: Sequence[str], plan: Plan, step: Callable[[], None]) -> dict[str, float]:
    """Return each row's median latency in microseconds. Single-server locks use the first URL."""
    with ExitStack() as stack:
        loop = stack.enter_context(closing(asyncio.new_event_loop()))
        client = stack.enter_context(redis.Redis.from_url(urls[0]))
        async_client = redis.asyncio.Redis.from_url(urls[0])
        stack.callback(lambda: loop.run_until_complete(async_client.aclose()))
        stack.callback(redbolt.close)

        def thread(name: str, make: Any, *arguments: Any, **options: Any) -> RequestRow:
            return RequestRow(name, partial(make, *arguments, **options), "order:", idle_time=IDLE_TIME)

        def task(name: str, make: Any, *arguments: Any, **options: Any) -> RequestRow:
            return AsyncRequestRow(name, partial(make, *arguments, **options), "order:", loop)

        rows = [
            thread("threads: redis-py", client.lock, timeout=LEASE),
            thread(
                "threads: bare socket, one round trip", _one_round_trip, stack.enter_context(connect(client))
            ),
            task("tasks: redis-py", async_client.lock, timeout=LEASE),
        ]
        for engine, confirms in (("native", True), ("native", False), ("pure", True), ("pure", False)):
            name = engine if confirms else f"{engine}, {UNCONFIRMED}"
            options = {"engine": engine, "confirm_release": confirms}
            rows.append(thread(f"threads: {name}", redbolt.Lock, client, **options))
            rows.append(task(f"tasks: {name}", redbolt.asyncio.Lock, async_client, **options))
        rows.append(thread("five servers: RedLock", redbolt.RedLock, urls))
        rows.append(thread(f"five servers: {UNCONFIRMED}", redbolt.RedLock, urls, confirm_release=False))

        slices = interleave(rows, plan, step)
    if causes := [each.cause for row in slices.values() for each in row if each.failed]:
        raise RuntimeError(causes[0])
    by_group = sorted(
        slices, key=lambda name: ("threads", "tasks", "five servers").index(name.partition(":")[0])
    )
    return {name: latency_percentiles(slices[name])["p50_us"] for name in by_group}
