"""Scenario: several clients run transactions on one server that fails.

Each sale decrements a stock, increments a counter (the *number*), and appends its own name to a log (the
*record*). It is a transaction block, an ``update``, or a plain block that uses the application's own client.
A supplier adds to the stock without the lock, and makes offers that expire. These invariants are checked at
each event:

-   The record is append-only and has no duplicates, and the number equals its length. The stock equals the
    supplied minus the sold items. An expired offer is never recreated.
-   A successful sale is in the record, directly after the entries that it had read. Every other result or
    exception is based on committed data that is no older than the call.
-   A refused sale never appears in the record. A sale is refused if its code raises an exception, the lock
    is lost, or the server rejects its data; never because of another sale's data.
-   ``was_written`` agrees with the record, also after a cancellation.
-   While a block holds the lock, the application's own client reads the same record as the block.

The tasks of one client are one process: they hand the lock off, and their updates form batches. Replies are
lost, commands come late, connections end, and the server is restarted with its data. Blocks last longer than
the lease, and sometimes all clients stand still.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass
from typing import Any, NamedTuple

from redbolt import (
    Field,
    LockError,
    LockTimeout,
    Member,
    NodesUnavailable,
    ReleaseUnconfirmed,
    TransactionError,
)
from redbolt._locks.redis.transaction.transaction import Transaction
from redbolt._redis.clients.node import Node
from redbolt.asyncio import Lock

from .commands import NEVER_MS, Commands
from .scenario import NODE_TIMEOUT, Outcome, Simulation
from .world import MS, Server, Violation

__all__ = ["simulate_transactions"]

NAME, NUMBER, RECORD, LIST = b"name", b"number", b"record", b"list"
STOCK, OFFER, ARTICLE, BUYERS = b"stock", b"offer", b"article", b"buyers"
ORDERS = Field(ARTICLE, b"orders")  # a counter that must equal the number of buyers
CLOCK_RATES = (0.9901, 1.0, 1.0099)  # the server's clock speed relative to the clients'
FINISH_TIMEOUT = 60.0  # seconds: far more than a transaction needs when nothing fails
FAILING_ACTIONS = ("write to a list", "fail to run", "fail to rehearse")
ACTION_WEIGHTS = {
    "assign": 10,
    "fields": 5,
    "run": 4,
    "read": 2,
    "raise": 3,
    **dict.fromkeys(FAILING_ACTIONS, 1),
}
"""The actions of a transaction, with their weights."""


class View(NamedTuple):
    """A snapshot of the record and of the total quantity supplied."""

    record: bytes
    supplied: int


class _SaleError(Exception):
    """The exception that a sale raises, with the `View` that the sale has read."""


@dataclass
class Sale:
    """The code of one transaction; ``tx`` is that of its last run."""

    name: bytes
    action: str
    tx: Any = None

    @property
    def keys(self) -> list[Any]:
        fields = [ORDERS, Member(BUYERS, self.name)] if self.action == "fields" else []
        return [NUMBER, RECORD, STOCK, OFFER, *fields]

    def __call__(self, tx: Transaction) -> View:
        self.tx, name, action = tx, self.name, self.action
        number, record, stock = int(tx[NUMBER] or 0), tx[RECORD] or b"", int(tx[STOCK] or 0)
        view = View(record, stock + number)
        if number != record.count(b" "):
            raise Violation(f"{name!r} has read the number {number}, and the record {record[-60:]!r}")
        if action == "read":
            return view
        if action == "run":
            tx.run("INCR", NUMBER)
            tx.run("APPEND", RECORD, b" " + name)
            tx.run("INCRBY", STOCK, -1)
        else:
            tx[NUMBER], tx[RECORD], tx[STOCK] = number + 1, record + b" " + name, stock - 1
        if tx[OFFER] is not None:
            tx[OFFER] = name
        if action == "fields":
            if tx[Member(BUYERS, name)]:
                raise Violation(f"{name!r} runs again after it was written")
            tx[Member(BUYERS, name)], tx[ORDERS] = True, int(tx[ORDERS] or 0) + 1
        elif action == "write to a list":
            tx[LIST] = name
        elif action == "fail to run":
            tx.run("APPEND", LIST, name)
        elif action == "fail to rehearse":
            tx.run("INCR", RECORD)
        if action == "raise" or stock < 1:
            raise _SaleError(view)
        return view


class Ledger(Simulation):
    """The state of one run."""

    clients, tasks = (2, 3), (1, 7)  # minimum and maximum; the tasks are per client
    lost_reply_rate = 0.05  # the fraction of commits whose reply is lost

    def __init__(self, seed: int, events: int) -> None:
        super().__init__(seed, events)
        rng = self.rng
        self.lease_ms = rng.choice((200, 500, 2000, 30_000))
        self.server = server = Server(self.world, 20_000, rng.choice(CLOCK_RATES), rng.random() < 0.7)
        self.client = Commands(server)  # the application's own client
        self.sale_styles = rng.choices((self.in_block, self.in_update, self.in_plain_block), (3, 5, 1), k=4)
        self.supplied = 0
        server.keys[LIST] = [b"one"], NEVER_MS
        self.set_normal_latency(server)
        self.stalls_after_commit = False  # whether all clients stall after the next commit
        self.record = b""  # the record as of the last event
        self.written: set[bytes] = set()
        self.refused: set[bytes] = set()
        self.world.on_event = self.check_invariants

    # ---- invariants ----

    def check_invariants(self) -> None:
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
        self.check_stock()
        if self.stalls_after_commit:  # the reply is lost, and the client stalls before it can retry
            self.stalls_after_commit = False
            self.server.reset_connections()
            self.stall_clients()
        elif not self.is_stopping and self.rng.random() < self.lost_reply_rate:
            self.seen["lost reply"] += 1
            self.server.reset_connections()
            self.stalls_after_commit = self.rng.random() < 0.1

    def check_stock(self) -> None:
        """Check the stock, the buyers and the offer against the record."""
        stock, sold = int(self.server.get(STOCK) or 0), len(self.written)
        if stock < 0 or stock != self.supplied - sold:
            raise Violation(f"{sold} of {self.supplied} were sold, and the stock is {stock}")
        buyers, orders = self.server.get(BUYERS) or set(), self.client(b"HGET", ARTICLE, ORDERS.name)
        if len(buyers) != int(orders or 0) or not buyers <= self.written:
            raise Violation(f"there are {orders!r} orders of the buyers {buyers}")
        if self.client(b"PTTL", OFFER) == -1:
            raise Violation("an offer has come back, and does not expire")

    def check_view(self, name: bytes, before: View, view: View, wrote: bool) -> None:
        """Check that the ``view`` that a sale has read is committed data, and no older than ``before``."""
        self.seen["grants"] += 1
        self.digest.update(b"%d %b\n" % (self.world.now, name))
        expected = view.record + b" " + name if wrote else view.record
        if not (self.record + b" ").startswith(expected + b" "):
            raise Violation(f"{name!r} builds on {expected[-60:]!r}, which is not what is there")
        if len(view.record) < len(before.record) or view.supplied < before.supplied:
            raise Violation(f"{name!r} has read data that is older than its call")
        self.check_outcome(name, wrote, "its result")

    def check_outcome(self, name: bytes, written: bool, source: object) -> None:
        """Check that the outcome reported to a caller matches the record."""
        if written != (name in self.written):
            raise Violation(f"{name!r} is wrongly told by {source!r} that written is {written}")
        if not written:
            self.refused.add(name)

    # ---- clients ----

    def lock(self, client: int, **options: Any) -> Lock:
        """Make a lock for a client, which has its own engine; see `MutualExclusion.lock`."""
        node = Node("127.0.0.1", self.server.port, connect_timeout=100.0 + client)
        return Lock(node, NAME, self.lease_ms / 1000, engine="pure", node_timeout=NODE_TIMEOUT, **options)

    async def use(self, client: int, task: int) -> None:
        """Run transactions one after another, and cancel some at random."""
        rng, world, count = self.rng, self.world, 0
        lock = self.lock(client, renew=rng.random() < 0.3)
        while not self.is_stopping:
            count += 1
            sale = Sale(
                b"%d.%d.%d" % (client, task, count),
                *rng.choices(list(ACTION_WEIGHTS), list(ACTION_WEIGHTS.values())),
            )
            work = asyncio.ensure_future(self.sell(lock, sale))
            if rng.random() < 0.1:
                world.at(world.now + int(rng.random() * 3 * MS), self.supply)
            if rng.random() < 0.2:
                within_ms = rng.choice((3, self.lease_ms))
                world.at(world.now + int(rng.random() ** 2 * within_ms * MS), work.cancel)
            try:
                await work
            except asyncio.CancelledError:
                self.seen["cancelled"] += 1
            if rng.random() < 0.8:  # not always: the check resends the commit, which could hide a bug
                await self.check_was_written(sale)
            if rng.random() < 0.3:
                await asyncio.sleep(rng.uniform(0, 0.01))

    async def check_was_written(self, sale: Sale) -> None:
        """Compare ``was_written`` with the record."""
        try:
            if sale.tx is not None:
                self.check_outcome(sale.name, await sale.tx.was_written(), "was_written")
        except ReleaseUnconfirmed:
            self.seen["never known"] += 1

    async def sell(self, lock: Lock, sale: Sale) -> None:
        """Run one sale, and check its outcome."""
        rng, name, before = self.rng, sale.name, View(self.record, self.supplied)
        options = (
            {"blocking_timeout": rng.choice((0.001, self.lease_ms / 1000))} if rng.random() < 0.1 else {}
        )
        try:
            view = await rng.choice(self.sale_styles)(lock, sale, **options)
        except ReleaseUnconfirmed:
            self.seen["unconfirmed"] += 1
        except _SaleError as error:
            self.check_view(name, before, error.args[0], False)
        except LockError as error:
            self.seen[type(error).__name__] += 1
            self.check_outcome(name, False, error)
            if isinstance(error, LockTimeout) and not options:
                raise Violation(f"{name!r} waits without a limit, and is told: {error}") from error
            if type(error) is TransactionError and sale.action not in FAILING_ACTIONS:
                raise Violation(f"{name!r} has got the error of another sale: {error}") from error
        else:
            if view is None:
                return
            if sale.action in FAILING_ACTIONS:
                raise Violation(f"{name!r} has returned, and had to be refused")
            self.check_view(name, before, view, sale.action != "read")
            results = [view.record.count(b" ") + 1, len(view.record) + len(name) + 1]
            if sale.action == "run" and sale.tx.results[:2] != results:
                raise Violation(f"{name!r} has the results {sale.tx.results}")

    async def in_update(self, lock: Lock, sale: Sale, **options: Any) -> View:
        return await lock.update(sale, sale.keys, **options)

    async def in_block(self, lock: Lock, sale: Sale, **options: Any) -> View:
        later = sale.keys[4:] if self.rng.random() < 0.5 else []
        sale.tx = lock.transaction([key for key in sale.keys if key not in later], **options)
        async with sale.tx as tx:
            await self.hold(tx.lease)
            if later:
                await tx.fetch(*later)
            if tx.lease.held and tx[RECORD] != self.client(b"GET", RECORD):
                raise Violation(f"{sale.name!r} holds the lock, and its own client reads another record")
            return sale(tx)

    async def in_plain_block(self, lock: Lock, sale: Sale, **options: Any) -> None:
        """Sell through the application's own client. Ignore lock errors: they say nothing of that write."""
        with contextlib.suppress(LockError):
            async with lock:
                record = self.record
                await self.hold(lock.lease)
                if lock.held and self.supplied > len(self.written):
                    self.client(b"SET", RECORD, record + b" " + sale.name)
                    self.client(b"INCR", NUMBER)
                    self.client(b"INCRBY", STOCK, b"-1")
                    self.check_invariants()

    def supply(self) -> None:
        """Add to the stock and make an offer, without the lock."""
        amount = self.rng.randint(1, 15)
        self.supplied += amount
        self.client(b"INCRBY", STOCK, b"%d" % amount)
        self.client(b"SET", OFFER, b"new", b"NX", b"PX", b"%d" % self.rng.randint(1, 10))

    async def hold(self, lease: Any) -> None:
        """Most blocks await nothing, some take a while, and a few last longer than the lease."""
        chance = self.rng.random()
        if chance < 0.02:
            await asyncio.sleep(self.rng.uniform(0.5, 1.5) * self.lease_ms / 1000)
        elif chance < 0.3:
            await asyncio.sleep(self.rng.uniform(0, 0.005))

    async def inject_stalls(self) -> None:
        """Now and then, no client runs for a while. The server's keys expire meanwhile."""
        while True:
            await asyncio.sleep(self.rng.uniform(0, 10 * self.lease_ms / 1000))
            if self.rng.random() < 0.5:
                self.stalls_after_commit = True
            else:
                self.stall_clients()

    def stall_clients(self) -> None:
        """Let time pass while no client runs."""
        self.seen["stood still"] += 1
        self.world.now += int(self.rng.choice((0.5, 1.5)) * self.lease_ms * MS)

    # ---- running the scenario ----

    async def run(self) -> None:
        rng, world = self.rng, self.world
        clients = rng.randint(*self.clients)
        tasks = [
            asyncio.ensure_future(self.use(client, task))
            for client in range(clients)
            for task in range(rng.randint(*self.tasks))
        ]
        faults = [asyncio.ensure_future(self.inject_faults()), asyncio.ensure_future(self.inject_stalls())]
        done: set[asyncio.Future[None]] = set()
        while world.count < self.events and not done:
            done, _ = await asyncio.wait([*tasks, *faults], timeout=0.1, return_when=asyncio.FIRST_COMPLETED)
        for future in done:  # a task that ends has found a violation
            future.result()
        self.is_stopping = True
        for future in faults:
            future.cancel()
        self.restore_server(self.server)
        _, late = await asyncio.wait(tasks, timeout=FINISH_TIMEOUT + 3 * self.lease_ms / 1000)
        if late:
            raise Violation(f"nothing fails any more, and {len(late)} transactions do not end")
        for task in tasks:
            task.result()
        await self.finish(clients)

    async def find_lost_connections(self, client: int) -> None:
        """Make a call that detects silently dropped connections. Further calls may fail for a second after
        its timeout, so wait that long.
        """
        if self.seen["silent loss"]:
            try:
                await self.lock(client).locked()
            except NodesUnavailable:
                await asyncio.sleep(1)

    async def finish(self, clients: int) -> None:
        """No faults remain: each client can do a transaction, and no lock or connection is left."""
        if self.seen["full"]:
            await asyncio.sleep(1)  # a client tries no new connection for a second after a rejection
        for client in range(clients):
            await self.find_lost_connections(client)
            self.supply()
            sale, before = Sale(b"%d.last" % client, "assign"), View(self.record, self.supplied)
            self.check_view(sale.name, before, await self.in_update(self.lock(client), sale), True)
        await asyncio.sleep(2 * NODE_TIMEOUT)
        if (left := self.server.get(NAME)) is not None:
            raise Violation(f"all transactions have ended, and the lock is held by {left!r}")
        await self.close()


def simulate_transactions(seed: int, events: int = 2000, mutant: str | None = None) -> Outcome:
    """Run one seed; see `simulate_exclusion`."""
    return Ledger(seed, events).result(seed, mutant)
