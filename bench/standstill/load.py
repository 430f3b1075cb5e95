"""Sends the requests of ``python -m bench standstill`` before, during and after a fault."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

from bench.harness.web_server import Address, post
from bench.standstill.application import Grant

__all__ = ["Outcome", "count_workers", "run_load"]

CLIENTS = 4  # with one for each worker, the workers would all wait at once, and their stalls would overlap
PAUSE = 0.01  # seconds between a response and that client's next request
WARM_UP_TIMEOUT = 60.0  # seconds
REQUEST_TIMEOUT = 30.0  # seconds
BEFORE_FAULT = 3.0  # seconds
AFTER_FAULT = 10.0  # seconds that the load goes on at least, once the fault has returned
MAX_DURATION = 60.0  # seconds from the fault, after which the load no longer waits for idle workers


class Outcome(NamedTuple):
    """The grants since the fault at ``begin``, and the failed requests. No request starts after ``end``."""

    grants: list[Grant]
    failed: int
    begin: float
    end: float


class Clients:
    """HTTP clients that send one request after another until ``end``, and record the results."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self.end = math.inf
        self.grants: list[Grant] = []
        self.failed = 0

    def grants_since(self, begin: float) -> list[Grant]:
        return [grant for grant in self.grants if grant.at > begin]

    async def send_requests(self) -> None:
        while time.monotonic() < self.end:
            try:
                response = await asyncio.wait_for(post(self.address), REQUEST_TIMEOUT)
            except OSError, RuntimeError:
                self.failed += 1
            else:
                self.grants.append(Grant(*response))
            await asyncio.sleep(PAUSE)


def count_workers(grants: Iterable[Grant]) -> int:
    """Return how many workers these grants went to."""
    return len({grant.pid for grant in grants})


async def warm_up(address: Address, workers: int) -> None:
    """Send requests until each worker has had the lock."""
    pids: set[int] = set()
    deadline = time.monotonic() + WARM_UP_TIMEOUT
    while len(pids) < workers:
        if time.monotonic() > deadline:
            raise TimeoutError(f"only {len(pids)} of {workers} gunicorn workers responded in time")
        requests = asyncio.gather(*(post(address) for _ in range(2 * workers)))
        responses = await asyncio.wait_for(requests, WARM_UP_TIMEOUT)
        pids |= {Grant(*response).pid for response in responses}


async def run_load(address: Address, workers: int, fault: Callable[[], None]) -> Outcome:
    """Cause the fault while most workers are idle, and go on until each has had the lock again."""
    await warm_up(address, workers)
    clients = Clients(address)
    async with asyncio.TaskGroup() as tasks:
        for _ in range(CLIENTS):
            tasks.create_task(clients.send_requests())
        await asyncio.sleep(BEFORE_FAULT)

        begin = time.monotonic()
        await asyncio.to_thread(fault)
        await asyncio.sleep(AFTER_FAULT)
        deadline = begin + MAX_DURATION
        while count_workers(clients.grants_since(begin)) < workers and time.monotonic() < deadline:
            await asyncio.sleep(0.5)
        clients.end = time.monotonic()
    return Outcome(clients.grants_since(begin), clients.failed, begin, clients.end)
