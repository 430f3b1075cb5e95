"""The run of `play`, in an event loop that is blocked from time to time, often for longer than a lease. The
servers and the watchdog go on meanwhile. Some callers never wait: they try in a loop with ``blocking=False``.

Besides the conditions of `play`, an acquire that returns True has a valid lease.
"""

from __future__ import annotations

import asyncio
import types
from collections.abc import Coroutine, Generator
from functools import partial
from typing import Any

from redbolt import LockError
from redbolt.asyncio import Lock
from redbolt.lease import Lease

from .loop import TURN_NS
from .play import Play
from .scene import Outcome
from .sockets import Socket
from .world import MS, Violation

__all__ = ["play_blocked_loop"]

TRYING_CLIENTS = 0, 9  # the first one shares its queue with callers that wait


class BlockedLoop(Play):
    """The state of one run."""

    node_counts = (1, 1, 3)
    leases_ms = (200, 500)

    def __init__(self, seed: int, events: int, mutant: str | None = None) -> None:
        super().__init__(seed, events, mutant)
        self.unblocked_ns = 0
        self.writes = 0  # of tokens, on all servers

    def got(self, lease: Lease | None) -> None:
        if lease is None or not lease.held:
            raise Violation(f"an acquire has returned True without a valid lease: {lease}")
        super().got(lease)

    def in_time(self, begun_ns: int, limit: float, what: str) -> None:
        """A call during which the loop was blocked counts from the end of that, and has a second more. So has
        one that begins before the loop has run its overdue timers.
        """
        if begun_ns <= self.unblocked_ns + TURN_NS:
            begun_ns = max(begun_ns, self.unblocked_ns)
            limit += 1.0  # the engine gives a request more time in a loop that was late
        super().in_time(begun_ns, limit, what)

    def block(self) -> None:
        """Let time pass without a turn of the loop."""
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
    def with_blocks(self, call: Coroutine[Any, Any, Any]) -> Generator[Any, None, Any]:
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

            if self.writes != writes and not self.over and self.rng.random() < 0.25:
                self.block()

    async def cycle(self, lock: Lock, wait: float, token: str | None) -> None:
        """Leave gaps, in which the callers that never wait get their turns."""
        await asyncio.sleep(self.rng.uniform(0, self.lease_ms / 500))
        await self.with_blocks(super().cycle(lock, wait, token))

    async def keep_trying(self, client: int) -> None:
        """Acquire the lock again and again, without ever waiting for it."""
        lock = self.lock(client, blocking=False)
        while not self.over:
            self.calls += 2
            try:
                if await self.with_blocks(lock.acquire()):
                    self.got(lock.lease)
                    self.seen["grants without waiting"] += 1
                    await asyncio.sleep(self.rng.uniform(0, 0.005))
                    self.let_go(lock)
                    await lock.release()
            except LockError:
                self.seen["failed without waiting"] += 1
            await asyncio.sleep(self.rng.uniform(0, 0.1))

    async def trouble(self) -> None:
        """The faults of the servers, and beside them the callers that never wait."""
        self.trying = [asyncio.ensure_future(self.keep_trying(client)) for client in TRYING_CLIENTS]
        await super().trouble()

    async def finish(self, clients: int) -> None:
        await asyncio.gather(*self.trying)
        await super().finish(clients)


def play_blocked_loop(seed: int, events: int = 2000, mutant: str | None = None) -> Outcome:
    """Play one seed; see `tests.simulation.play`."""
    return BlockedLoop(seed, events, mutant).result(seed, mutant)
