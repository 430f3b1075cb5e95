"""Scenario: processes wait for one lock in the server-side queue, in most runs with default leases.

The sales, invariants and faults are those of `tests.system.simulation.transactions`. In addition,
notifications are late or lost, processes freeze, the queue is evicted, and a client without a queue takes the
lock. In every other run the waiters use pipelined acquires, as threads do.

-   While the lease of a block is valid, the key has its token, and does not expire before the lease does.
-   No block begins on a reservation.
-   Nobody removes the key of the client without a queue.
-   The keys of the queue always have a time to live.
"""

from __future__ import annotations

import asyncio
import types
from collections import defaultdict
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractContextManager, nullcontext
from typing import Any
from unittest import mock

from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations import contended_fast_path
from redbolt._locks.redis.waiting.pipelined_acquire import PipelinedAcquire
from redbolt._locks.redis.waiting.server_queue import keys_of_queue, wake_up_keys_of
from redbolt._redis.clients.node import Node
from redbolt._redis.engine.drivers import LockSpec
from redbolt.asyncio import Lock

from .scenario import NODE_TIMEOUT, Outcome
from .sockets import Socket
from .transactions import NAME, Ledger, Sale
from .world import MS, Violation

__all__ = ["simulate_hot_lock"]

QUEUE = keys_of_queue(NAME)
WAKE_UP_KEYS = wake_up_keys_of(NAME)
FOREIGN = b"foreign"
DELIVERY_WEIGHTS = {"sent": 90, "late": 5, "lost": 2, "overslept": 3}
"""The possible outcomes of a notification, with their weights."""


@types.coroutine
def run_while_awake(awake: asyncio.Event, work: Coroutine[Any, Any, None]) -> Generator[Any]:
    """Run a coroutine, but suspend it while ``awake`` is not set, as if its process were frozen."""
    error = None
    while True:
        try:
            awaited = work.send(None) if error is None else work.throw(error)
        except StopIteration:
            return
        error = None
        try:
            yield awaited
            yield from awake.wait().__await__()
        except BaseException as thrown:
            error = thrown


def set_event() -> asyncio.Event:
    event = asyncio.Event()
    event.set()
    return event


def force_pipelined_acquire(is_on: bool) -> AbstractContextManager[object]:
    """Let tasks use pipelined acquires, whatever their leases and timeouts."""

    def pipelined_acquire_for(
        spec: LockSpec, keys: tuple[bytes, ...], has_own_connection: bool
    ) -> PipelinedAcquire:
        return PipelinedAcquire(spec, keys)

    return (
        mock.patch.object(contended_fast_path, "pipelined_acquire_for", pipelined_acquire_for)
        if is_on
        else nullcontext()
    )


class HotLock(Ledger):
    """The state of one run. Each client reaches the server by a port of its own."""

    clients, tasks = (4, 6), (1, 1)
    lost_reply_rate = 0.005

    def __init__(self, seed: int, events: int) -> None:
        super().__init__(seed, events)
        self.lease_ms = 1000  # also scales faults and long holds, so that they outlast a reservation
        self.has_default_leases = seed % 4 != 3
        if seed % 3 == 2:
            self.tasks = 1, 2
        self.sale_styles = [self.in_block] * 4 + [self.in_update, self.in_plain_block]
        self.server.native, self.server.on_publish = True, self.deliver
        self.awake: defaultdict[int, asyncio.Event] = defaultdict(set_event)
        self.leases: list[Lease] = []
        self.reserved: set[bytes] = set()
        self.deferred_messages: list[tuple[int, Callable[[], object]]] = []
        self.foreign_until_ns = 0

    # ---- invariants ----

    def check_invariants(self) -> None:
        super().check_invariants()
        server, now = self.server, self.world.now
        token = server.get(NAME)
        for lease in [lease for lease in self.leases if lease.held]:
            if token != lease.token:
                raise Violation(f"{lease} is valid, and the key has {token!r}")
            if (excess := lease.left() - (server.expiry_ns(NAME) - now) / 1e9) > 0:
                raise Violation(f"{lease} is valid for {excess:.4f} s longer than its key")
        if now < self.foreign_until_ns and token != FOREIGN:
            raise Violation(f"a client without a queue holds the lock, and the key has {token!r}")
        if any(self.client(b"PTTL", key) == -1 for key in QUEUE + WAKE_UP_KEYS):
            raise Violation("a key of the queue does not expire")

    # ---- clients ----

    def lock(self, client: int, **options: Any) -> Lock:
        port = self.server.port + client
        self.world.servers[port] = self.server
        options = {} if self.has_default_leases else {"timeout": self.lease_ms / 1000, **options}
        return Lock(Node("127.0.0.1", port), NAME, engine="pure", node_timeout=NODE_TIMEOUT, **options)

    async def sell(self, lock: Lock, sale: Sale) -> None:
        await run_while_awake(self.awake[int(sale.name.split(b".")[0])], super().sell(lock, sale))

    async def hold(self, lease: Any) -> None:
        self.leases.append(lease)
        if lease.token in self.reserved:
            raise Violation(f"{lease} is only a reservation")
        self.check_invariants()
        try:
            if self.deferred_messages:  # still hold the lock when the deferred messages arrive
                await asyncio.sleep(0.003)
            await super().hold(lease)
        finally:
            self.leases.remove(lease)

    # ---- faults ----

    def deliver(self, peer: Socket, message: bytes, send: Callable[[], object]) -> None:
        """Decide what happens to a message to a waiter."""
        rng, world = self.rng, self.world
        ticket, subject, _ = message.split(b" ", 2)
        self.seen[f"told {subject.decode()!r}"] += 1
        if subject == b"reserved":
            self.reserved.add(ticket)
        # Frozen waiters rejoin, then get their stale messages.
        while subject == b"again" and self.deferred_messages:
            client, send_old = self.deferred_messages.pop()
            self.awake[client].set()
            world.at(world.now + MS, send_old)
        delivery = (
            "sent"
            if self.is_stopping
            else rng.choices(list(DELIVERY_WEIGHTS), list(DELIVERY_WEIGHTS.values()))[0]
        )
        self.seen[f"messages {delivery}"] += 1
        if delivery == "sent":
            send()
        elif delivery == "late":
            world.at(world.now + int(rng.random() * rng.choice((90, 1000)) * MS), send)
        elif delivery == "overslept":
            self.freeze(peer.port - self.server.port, 2.0)
            self.deferred_messages.append((peer.port - self.server.port, send))
        if not self.is_stopping and rng.random() < 0.1:
            fault = rng.choice((self.evict, self.poll_as_other_client, self.freeze_any))
            world.at(world.now + int(rng.random() * 2 * MS), fault)

    def freeze(self, client: int, seconds: float) -> None:
        """Stop the tasks of a client. Its connections stay open."""
        self.seen["frozen"] += 1
        self.awake[client].clear()
        self.world.at(self.world.now + int(seconds * 1e9), self.awake[client].set)

    def freeze_any(self) -> None:
        self.freeze(self.rng.choice(list(self.awake)), self.rng.random() ** 2)

    def evict(self) -> None:
        self.seen["evicted"] += self.client(b"DEL", *self.rng.sample(QUEUE, self.rng.randint(1, 2)))

    def poll_as_other_client(self, tries: int = 20) -> None:
        """Poll for the lock as a client without a queue does, and let it expire."""
        if self.client(b"SET", NAME, FOREIGN, b"NX", b"PX", b"50"):
            self.seen["foreign holders"] += 1
            self.foreign_until_ns = self.world.now + 45 * MS
        elif tries and not self.is_stopping:
            self.world.at(self.world.now + 20 * MS, lambda: self.poll_as_other_client(tries - 1))

    # ---- after the faults ----

    async def finish(self, clients: int) -> None:
        await asyncio.sleep(3)  # wait for the last faults to end
        await super().finish(clients)
        self.seen.update({f"doors {state}": count for state, count in self.server.pops.items()})


def simulate_hot_lock(seed: int, events: int = 2000, mutant: str | None = None) -> Outcome:
    """Run one seed; see `simulate_exclusion`."""
    with force_pipelined_acquire(seed % 2 == 1):
        return HotLock(seed, events).result(seed, mutant)
