"""The `mutual_exclusion` scenario in an event loop that is blocked from time to time, often for longer than a
lease. The servers and the watchdog keep running. Some callers never wait, but poll with ``blocking=False``.

There is one additional invariant: an acquire that returns True has a valid lease.
"""

from __future__ import annotations

import asyncio
import types
from collections.abc import Coroutine, Generator
from functools import partial
from typing import Any

from redbolt import LockError
from redbolt._locks.redis.lease.lease import Lease
from redbolt.asyncio import Lock

from .loop import ITERATION_NS
from .mutual_exclusion import MutualExclusion
from .scenario import Outcome
from .sockets import Socket
from .world import MS, Violation

__all__ = ["simulate_blocked_loop"]

POLLING_CLIENTS = 0, 9  # client 0 shares its local queue with blocking callers


class BlockedLoop(MutualExclusion):
    """The state of one run."""

    node_counts = (1, 1, 3)
    leases_ms = (200, 500)

    def __init__(self, seed: int, events: int, mutant: str | None = None) -> None:
        super().__init__(seed, events, mutant)
        self.unblocked_ns = 0
        self.writes = 0  # token writes, on all servers

    def record_grant(self, lease: Lease | None) -> None:
        if lease is None or not lease.held:
            raise Violation(f"an acquire has returned True without a valid lease: {lease}")
        super().record_grant(lease)

    def check_duration(self, begun_ns: int, limit: float, what: str) -> None:
        """If the loop was blocked during a call, time the call from the end of the block, and allow one more
        second. The same applies to a call that begins before the loop has run its overdue timers.
        """
        if begun_ns <= self.unblocked_ns + ITERATION_NS:
            begun_ns = max(begun_ns, self.unblocked_ns)
            limit += 1.0  # the engine extends request timeouts after the loop was blocked
        super().check_duration(begun_ns, limit, what)

    def block_loop(self) -> None:
        """Advance the clock without running the event loop."""
        world = self.world
        leases = self.rng.choice((0.5, 1.1, 2.0))
        until_ns = world.now + int(leases * self.lease_ms * MS)
        self.seen["blocked beyond a lease" if leases > 1 else "blocked"] += 1
        while (when := world.next_ns()) is not None and when <= until_ns:
            world.step()
        world.now = self.unblocked_ns = until_ns

    def on_write(self, peer: Socket | None, token: bytes, sent_ns: int) -> None:
        super().on_write(peer, token, sent_ns)
        self.writes += 1

    @types.coroutine
    def await_with_stalls(self, call: Coroutine[Any, Any, Any]) -> Generator[Any, None, Any]:
        """Await a call. Sometimes block the loop just when the call may be about to receive a grant."""
        step = partial(call.send, None)
        while True:
            try:
                awaited = step()
            except StopIteration as end:
                return end.value

            writes = self.writes
            try:
                yield awaited
                step = partial(call.send, None)
            except BaseException as error:
                step = partial(call.throw, error)

            if self.writes != writes and not self.is_stopping and self.rng.random() < 0.25:
                self.block_loop()

    async def cycle(self, lock: Lock, wait: float, token: str | None) -> None:
        """Sleep before each cycle, so that the non-blocking callers can get the lock."""
        await asyncio.sleep(self.rng.uniform(0, self.lease_ms / 500))
        await self.await_with_stalls(super().cycle(lock, wait, token))

    async def keep_trying(self, client: int) -> None:
        """Acquire the lock again and again, without ever waiting for it."""
        lock = self.lock(client, blocking=False)
        while not self.is_stopping:
            self.calls += 2
            try:
                if await self.await_with_stalls(lock.acquire()):
                    self.record_grant(lock.lease)
                    self.seen["grants without waiting"] += 1
                    await asyncio.sleep(self.rng.uniform(0, 0.005))
                    self.record_release(lock)
                    await lock.release()
            except LockError:
                self.seen["failed without waiting"] += 1
            await asyncio.sleep(self.rng.uniform(0, 0.1))

    async def inject_faults(self) -> None:
        """Start the non-blocking callers, and inject the server faults."""
        self.polling_tasks = [asyncio.ensure_future(self.keep_trying(client)) for client in POLLING_CLIENTS]
        await super().inject_faults()

    async def finish(self, clients: int) -> None:
        await asyncio.gather(*self.polling_tasks)
        await super().finish(clients)


def simulate_blocked_loop(seed: int, events: int = 2000, mutant: str | None = None) -> Outcome:
    """Run one seed; see `simulate_exclusion`."""
    return BlockedLoop(seed, events, mutant).result(seed, mutant)
