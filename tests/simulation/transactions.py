"""One run: transactions of several clients on one server that fails, and conditions that must always hold.

Each transaction adds one to a number, and its own name to a record. At each event:

-   The record only grows, by names that are not in it yet, and the number is the length of the record. So
    each transaction builds on the one before, and none is written twice.
-   A transaction that has returned is in the record, behind exactly what it had read. A caller that has
    written nothing has read what is there.
-   One that was refused is not there, and never comes: its block has raised an exception, the lock was lost,
    or the server has refused its data.
-   One whose caller was cancelled, or was told that the outcome is not known, is there once or not at all.

The tasks of one client are one process: their transactions follow one another under one lease. Replies are
lost, commands come late, connections end, and the server is restarted with its data. Blocks last longer than
the lease, and sometimes all clients stand still.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import redbolt.asyncio
from redbolt import LockError, ReleaseUnconfirmed
from redbolt._transaction.transaction import Transaction
from redbolt.asyncio import Lock
from redbolt.node import Node

from .scene import LIMIT, Outcome, Scene
from .world import MS, NEVER_MS, Server, Violation

__all__ = ["play_transactions"]

NAME, NUMBER, RECORD, LIST = b"name", b"number", b"record", b"list"
RATES = (0.9901, 1.0, 1.0099)  # of the server's clock
PATIENCE = 60.0  # seconds: far more than a transaction needs when nothing fails
WAYS = Counter({"assign": 8, "run": 4, "read": 2, "write to a list": 1, "fail to run": 1, "raise": 1})
"""What a block does, and how often."""
REFUSED = ("write to a list", "fail to run", "raise")


class _Raised(Exception):
    """What a block raises."""


class Ledger(Scene):
    """The state of one run."""

    def __init__(self, seed: int, events: int, mutant: str | None) -> None:
        super().__init__(seed, events)
        rng = self.rng
        self.lease_ms = rng.choice((200, 500, 2000, 30_000))
        self.server = server = Server(self.world, 20_000, rng.choice(RATES), rng.random() < 0.7)
        server.checks_token = mutant != "unchecked-commit"
        server.keeps_receipts = mutant != "repeated-commit"
        server.keys[LIST] = [b"one"], NEVER_MS
        self.calm(server)
        self.lurks = False  # whether all clients stand still after the next commit
        self.record = b""  # as it was at the last event
        self.written: set[bytes] = set()
        self.refused: set[bytes] = set()
        self.world.on_event = self.look

    # ---- conditions ----

    def look(self) -> None:
        """Check what was written since the last event."""
        record = self.server.get(RECORD) or b""
        if record is self.record:
            return
        before, self.record = self.record, record
        if not record.startswith(before):
            raise Violation(f"an update was lost: {before[-60:]!r} became {record[-60:]!r}")
        for name in record[len(before) :].split():
            if name in self.written:
                raise Violation(f"{name!r} was written twice")
            if name in self.refused:
                raise Violation(f"{name!r} was refused, and is written")
            self.written.add(name)
        number = int(self.server.get(NUMBER) or 0)
        if number != len(self.written):
            raise Violation(f"{len(self.written)} transactions were written, and the number is {number}")
        if self.lurks:  # the reply is lost, and the client stands still before it can ask again
            self.lurks = False
            self.server.reset_connections()
            self.leap()

    def confirm(self, name: bytes, read: bytes, wrote: bool) -> None:
        """A transaction has returned."""
        self.seen["grants"] += 1
        self.digest.update(b"%d %b\n" % (self.world.now, name))
        if wrote and name not in self.written:
            raise Violation(f"{name!r} has returned, and was not written")
        expected = read + b" " + name if wrote else read
        if not (self.record + b" ").startswith(expected + b" "):
            raise Violation(f"{name!r} has read {read[-60:]!r}, which is not what was there")

    def refuse(self, name: bytes, error: Exception) -> None:
        """A transaction was refused."""
        self.seen[type(error).__name__] += 1
        self.refused.add(name)
        if name in self.written:
            raise Violation(f"{name!r} was written, and is told: {error}")

    # ---- clients ----

    def lock(self, client: int, **options: Any) -> Lock:
        """Make a lock for a client, which has its own engine; see `Play.lock`."""
        node = Node("127.0.0.1", self.server.port, connect_timeout=100.0 + client)
        return Lock(node, NAME, self.lease_ms / 1000, engine="pure", node_timeout=LIMIT, **options)

    async def use(self, client: int, task: int) -> None:
        """Do one transaction after the other; cancel some at random."""
        rng, world, count = self.rng, self.world, 0
        lock = self.lock(client, renew=rng.random() < 0.3)
        while not self.over:
            count += 1
            work = asyncio.ensure_future(self.change(lock, b"%d.%d.%d" % (client, task, count)))
            if rng.random() < 0.1:
                world.at(world.now + int(rng.random() ** 3 * self.lease_ms * MS), work.cancel)
            try:
                await work
            except asyncio.CancelledError:
                self.seen["cancelled"] += 1
            if rng.random() < 0.3:
                await asyncio.sleep(rng.uniform(0, 0.01))

    async def change(self, lock: Lock, name: bytes) -> None:
        """One transaction, and what its outcome says."""
        (way,) = self.rng.choices(list(WAYS), list(WAYS.values()))
        options = {"blocking_timeout": self.lease_ms / 1000} if self.rng.random() < 0.1 else {}
        tx = lock.transaction(NUMBER, RECORD, **options)
        try:
            async with tx:
                read = await self.block(tx, name, way)
        except ReleaseUnconfirmed:
            self.seen["unconfirmed"] += 1
        except (LockError, _Raised) as error:
            self.refuse(name, error)
        else:
            if way in REFUSED:
                raise Violation(f"{name!r} has returned, and had to be refused")
            self.confirm(name, read, way != "read")
            if way == "run" and tx.results != [read.count(b" ") + 1, len(read) + len(name) + 1]:
                raise Violation(f"{name!r} has the results {tx.results}")

    async def block(self, tx: Transaction, name: bytes, way: str) -> bytes:
        """The block of a transaction. Returns the record that it has read."""
        number, read = int(tx[NUMBER] or 0), tx[RECORD] or b""
        if number != read.count(b" "):
            raise Violation(f"{name!r} has read the number {number}, and the record {read[-60:]!r}")
        if not self.over:
            await self.hold()
        if (tx[RECORD] or b"") != read:
            raise Violation(f"what {name!r} has read changes under its eyes")
        if way == "run":
            tx.run("INCR", NUMBER)
            tx.run("APPEND", RECORD, b" " + name)
        elif way != "read":
            tx[NUMBER] = number + 1
            tx[RECORD] = read + b" " + name
        if way == "write to a list":
            tx[LIST] = name
        elif way == "fail to run":
            tx.run("INCR", RECORD)
        elif way == "raise":
            raise _Raised
        return read

    async def hold(self) -> None:
        """Most blocks await nothing, some take a while, and a few last longer than the lease."""
        chance = self.rng.random()
        if chance < 0.02:
            await asyncio.sleep(self.rng.uniform(0.5, 1.5) * self.lease_ms / 1000)
        elif chance < 0.3:
            await asyncio.sleep(self.rng.uniform(0, 0.005))

    async def stand_still(self) -> None:
        """Now and then, no client runs for a while. The server's keys expire meanwhile."""
        while True:
            await asyncio.sleep(self.rng.uniform(0, 10 * self.lease_ms / 1000))
            if self.rng.random() < 0.5:
                self.lurks = True
            else:
                self.leap()

    def leap(self) -> None:
        """Let time pass while no client runs."""
        self.seen["stood still"] += 1
        self.world.now += int(self.rng.choice((0.5, 1.5)) * self.lease_ms * MS)

    # ---- the run ----

    async def run(self) -> None:
        rng, world = self.rng, self.world
        clients = rng.randint(2, 3)
        tasks = [
            asyncio.ensure_future(self.use(client, task))
            for client in range(clients)
            for task in range(rng.randint(1, 5))
        ]
        faults = [asyncio.ensure_future(self.trouble()), asyncio.ensure_future(self.stand_still())]
        done: set[asyncio.Future[None]] = set()
        while world.count < self.events and not done:
            done, _ = await asyncio.wait(
                [*tasks, *faults], timeout=self.lease_ms / 2000, return_when=asyncio.FIRST_COMPLETED
            )
        for one in done:  # a task that ends has found a violation
            one.result()
        self.over = True
        for one in faults:
            one.cancel()
        self.heal(self.server)
        _, late = await asyncio.wait(tasks, timeout=PATIENCE + 3 * self.lease_ms / 1000)
        if late:
            raise Violation(f"nothing fails any more, and {len(late)} transactions do not end")
        for task in tasks:
            task.result()
        await self.finish(clients)

    async def finish(self, clients: int) -> None:
        """No faults remain: each client can do a transaction, and no lock or connection is left."""
        for client in range(clients):
            name = b"%d.last" % client
            async with self.lock(client).transaction(NUMBER, RECORD) as tx:
                read = await self.block(tx, name, "assign")
            self.confirm(name, read, True)
        await asyncio.sleep(2 * LIMIT)
        if (left := self.server.get(NAME)) is not None:
            raise Violation(f"all transactions have ended, and the lock is held by {left!r}")
        await redbolt.asyncio.close()
        redbolt.close()
        await asyncio.sleep(3)
        if self.world.sockets:
            raise Violation(f"{len(self.world.sockets)} connections are left")


def play_transactions(seed: int, events: int = 2000, mutant: str | None = None) -> Outcome:
    """Play one seed; see `tests.simulation.play.play`."""
    return Ledger(seed, events, mutant).result(seed, mutant)
