"""Scenario: processes use one lock type with its default options, while faults begin and end.

A default lease is far longer than a fault, so only a release frees the lock in time. The run has several
rounds. Each begins with working connections, and ends with the same checks of liveness:

-   The token of a released lock is gone from all servers 3 s after the end of that call, or of the faults if
    that is later. That holds also if the call has failed or was cancelled.
-   3 s after the last call and the last fault, another process gets the lock at its first attempt.

At each event, a quorum of the servers has the token of each valid lease, so a late release never deletes a
newer lease.

TigerBeetle's simulator checks liveness in the same way, once it has stopped injecting faults.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from redbolt import LockError
from redbolt._locks.redis.lease.lease import Lease
from redbolt._redis.clients.node import Node
from redbolt.asyncio import (
    FairLock,
    FencedLock,
    Lock,
    MultiLock,
    ReadWriteLock,
    RedLock,
    ReentrantLock,
    ReentrantRedLock,
    Semaphore,
)

from .mutual_exclusion import NAME, unconfirmed_releases
from .scenario import FAULTS, Outcome, Simulation
from .sockets import Socket
from .world import MS, Server, Violation

__all__ = ["KINDS", "simulate_recovery"]

FREE_WITHIN_NS = 3000 * MS
MAX_CLIENTS = 3
PORTS_PER_PROCESS = 10  # each process has its own address for each server
OTHER, DATA, PERMITS = b"other", b"data", b"{name}:timeout"
BLOCKING_TIMEOUT = 8.0  # seconds
EVENTS_PER_ROUND = 300  # an estimate; polling waiters cause more
MAX_EVENTS_FACTOR = 100  # a run with this many times the planned events counts as a livelock
LASTING_FAULTS = "pause", "crash", "cut", "slow", "full"


def _read_lock(node: Node, name: bytes, **options: Any) -> Any:
    return ReadWriteLock(node, name, **options).read


def _write_lock(node: Node, name: bytes, **options: Any) -> Any:
    return ReadWriteLock(node, name, **options).write


def _two_locks(node: Node, name: bytes, **options: Any) -> MultiLock:
    return MultiLock(Lock(node, name, **options), Lock(node, OTHER, **options))


class Kind(NamedTuple):
    """A way to use a lock.

    Attributes:
        make: creates the lock from the server or servers, the name, and options.
        use: the method of `Recovery` that acquires, holds and releases the lock.
        node_counts: the possible numbers of servers.
        contender: creates a conflicting lock, if two locks of this kind do not exclude each other.
    """

    make: Callable[..., Any]
    use: str = "in_block"
    node_counts: tuple[int, ...] = (1,)
    contender: Callable[..., Any] | None = None


KINDS = {
    "Lock": Kind(Lock),
    "RedLock": Kind(RedLock, node_counts=(3, 5)),
    "transaction": Kind(Lock, "in_transaction"),
    "update": Kind(Lock, "in_update"),
    "own token": Kind(Lock, "with_own_token"),
    "own token of a RedLock": Kind(RedLock, "with_own_token", (3,)),
    "unconfirmed Lock": Kind(partial(Lock, confirm_release=False)),
    "unconfirmed RedLock": Kind(partial(RedLock, confirm_release=False), node_counts=(3,)),
    "ReentrantLock": Kind(ReentrantLock, "in_two_blocks"),
    "ReentrantRedLock": Kind(ReentrantRedLock, "in_two_blocks", (3,)),
    "FencedLock": Kind(FencedLock),
    "FairLock": Kind(FairLock),
    "read lock": Kind(_read_lock, contender=_write_lock),
    "write lock": Kind(_write_lock),
    "Semaphore": Kind(partial(Semaphore, permits=1)),
    "MultiLock": Kind(_two_locks),
}


def has_token(server: Server, token: bytes) -> bool:
    """Whether the token holds a lock on this server: as a string, a field of a hash, or a permit."""
    for value in (server.get(NAME), server.get(OTHER)):
        if token == value or (isinstance(value, dict) and token in value):
            return True
    return any(permit.hex().encode() == token for permit in server.get(PERMITS) or ())


class Recovery(Simulation):
    """The state of one run.

    Attributes:
        leases: the leases granted in this round.
        held: the tokens of each task, from its grant until the end of its release.
        released: for each token that may still be on a server, when its release has ended.
        faults: the number of active faults.
        faults_ended_ns: when the last fault ended.
        planned_faults: the faults of this round that have not begun, by the moment that triggers them.
        history: what has happened in this round, for the message of a violation.
    """

    def __init__(self, seed: int, events: int, kind: str) -> None:
        super().__init__(seed, events)
        rng = self.rng
        self.title, self.kind = kind, KINDS[kind]
        native = rng.random() < 0.7
        count = rng.choice(self.kind.node_counts)
        self.servers = [Server(self.world, number, 1.0, native) for number in range(count)]
        for server in self.servers:
            self.set_normal_latency(server)
            server.on_command = self.on_command
        self.leases: list[Lease] = []
        self.held: dict[str, list[bytes]] = {}
        self.released: dict[bytes, int] = {}
        self.faults = self.faults_ended_ns = 0
        self.planned_faults: dict[str, list[Callable[[], object]]] = {}
        self.history: list[str] = []
        self.world.on_event = self.check_invariants

    # ---- invariants ----

    def check_invariants(self) -> None:
        """Check that each valid lease has a quorum, and that no released token is overdue."""
        if self.world.count > self.events * MAX_EVENTS_FACTOR:
            raise self.violation("the library does not come to rest")
        for lease in self.leases:
            if lease.held and (count := self.count(lease.value)) <= len(self.servers) // 2:
                raise self.violation(f"{lease} is valid, and only {count} servers have its token")

        for token, ended_ns in list(self.released.items()):
            if self.faults or self.world.now < max(ended_ns, self.faults_ended_ns) + FREE_WITHIN_NS:
                continue
            if count := self.count(token):
                raise self.violation(f"{count} of {len(self.servers)} servers still have a released token")
            del self.released[token]
            self.seen["releases checked"] += 1

    def count(self, token: bytes) -> int:
        return sum(has_token(server, token) for server in self.servers)

    def check_at(self, when_ns: int) -> None:
        """Schedule an empty event, so that the invariants are checked at this time."""
        self.world.at(when_ns, lambda: None)

    def note(self, what: str) -> None:
        self.history.append(f"{self.world.now / 1e9:.3f} {what}")

    def violation(self, what: str) -> Violation:
        self.note(what)
        return Violation(f"{self.title}: " + "; ".join(self.history))

    # ---- clients ----

    def lock(self, make: Callable[..., Any], client: int, **options: Any) -> Any:
        nodes = [Node("127.0.0.1", PORTS_PER_PROCESS * (client + 1) + server.port) for server in self.servers]
        self.world.servers.update(zip([node.port for node in nodes], self.servers, strict=True))
        return make(nodes if len(nodes) > 1 else nodes[0], NAME, engine="pure", **options)

    async def work(self, client: int, task: int) -> None:
        """Use the lock once or twice; cancel some uses at random."""
        rng = self.rng
        lock = self.lock(self.kind.make, client, blocking_timeout=BLOCKING_TIMEOUT)
        for _ in range(rng.choice((1, 1, 2))):
            await asyncio.sleep(rng.choice((0.0, rng.random(), 3 * rng.random())))
            use = asyncio.ensure_future(self.use(lock, f"{client}.{task}"))
            if rng.random() < 0.15:
                self.world.at(self.world.now + int(rng.random() ** 2 * 3000 * MS), use.cancel)
            await asyncio.wait([use])
            if not use.cancelled():
                use.result()

    async def use(self, lock: Any, caller: str) -> None:
        """Acquire, hold and release the lock, and record when the release has ended."""
        outcome = "returns"
        try:
            await getattr(self, self.kind.use)(lock, caller)
        except LockError as error:
            outcome = type(error).__name__
            self.seen[outcome] += 1
        except asyncio.CancelledError:
            outcome = "cancelled"
            raise
        finally:
            self.note(f"{caller} {outcome}")
            for token in self.held.pop(caller, ()):
                if not any(token in tokens for tokens in self.held.values()):
                    self.released[token] = self.world.now
            self.check_at(self.world.now + FREE_WITHIN_NS)

    async def in_block(self, lock: Any, caller: str) -> None:
        async with lock:
            await self.hold(caller, *(member.lease for member in getattr(lock, "locks", [lock])))

    async def in_two_blocks(self, lock: Any, caller: str) -> None:
        async with lock:
            self.enter(caller, [lock.lease.value])
            await self.in_block(lock, caller)

    async def with_own_token(self, lock: Lock, caller: str) -> None:
        token = caller.encode()
        self.released.pop(token, None)  # from now on, the token may belong to the new attempt
        if await lock.acquire(token=token, blocking_timeout=2):
            try:
                await self.hold(caller, lock.lease)
            finally:
                await lock.release()

    async def in_transaction(self, lock: Lock, caller: str) -> None:
        async with lock.transaction([DATA]) as tx:
            tx[DATA] = caller
            await self.hold(caller, tx.lease)

    async def in_update(self, lock: Lock, caller: str) -> None:
        def change(tx: Any) -> None:
            self.enter(caller, [self.servers[0].get(NAME)])  # an update function has no lease to read
            tx[DATA] = caller
            self.trigger_faults("release")

        await lock.update(change, [DATA])

    def enter(self, caller: str, tokens: list[bytes]) -> None:
        """Record that a task holds the lock."""
        self.seen["grants"] += 1
        self.digest.update(b"%d %b\n" % (self.world.now, caller.encode()))
        self.note(f"{caller} holds")
        self.held[caller] = tokens
        for token in tokens:
            self.released.pop(token, None)  # a hand-off may keep the token

    async def hold(self, caller: str, *leases: Any) -> None:
        """Hold the lock for a random time: usually briefly, sometimes until the lease is renewed."""
        self.leases += leases
        self.enter(caller, [lease.value for lease in leases])
        self.trigger_faults("grant")
        await asyncio.sleep(self.rng.choices((0.002, 0.5, 3.0, 12.0), (4, 3, 2, 1))[0] * self.rng.random())
        self.note(f"{caller} releases")
        self.trigger_faults("release")

    # ---- faults ----

    def plan_fault(self) -> None:
        """Have a fault begin at once, at some time, or when a client has come to a certain point."""
        rng = self.rng
        what = rng.choice(("silent loss", rng.choice([each for each in FAULTS if each != "forget"])))
        servers = rng.choice((self.servers, rng.sample(self.servers, rng.randint(1, len(self.servers)))))
        begin = partial(self.begin_fault, what, servers)
        moment = rng.choice(("start", "later", "command", "grant", "release"))
        if moment == "later":
            self.world.at(
                self.world.now + int(rng.random() * 4000 * MS), partial(self.trigger_faults, moment)
            )
        self.planned_faults.setdefault(moment, []).append(begin)

    def trigger_faults(self, moment: str) -> None:
        for begin in self.planned_faults.pop(moment, ()):
            begin()

    def on_command(self, peer: Socket, arguments: list[bytes]) -> None:
        # The command executes before the fault.
        if "command" in self.planned_faults and self.rng.random() < 0.2:
            self.world.at(self.world.now, partial(self.trigger_faults, "command"))

    def begin_fault(self, what: str, servers: list[Server]) -> None:
        self.note(f"{what} of {[server.port for server in servers]}")
        self.faults += 1
        for server in servers:
            self.inject_fault(what, server)
        seconds = self.rng.choice((0.5, 3.0, 8.0)) * self.rng.random() if what in LASTING_FAULTS else 0
        self.world.at(self.world.now + int(seconds * 1e9), partial(self.end_fault, what))

    def end_fault(self, what: str) -> None:
        """If faults overlap, they all end when the last one does."""
        self.faults -= 1
        if self.faults:
            return
        if what in LASTING_FAULTS:
            self.note("healed")
        for server in self.servers:
            self.restore_server(server)
        self.faults_ended_ns = self.world.now
        self.check_at(self.faults_ended_ns + FREE_WITHIN_NS)

    # ---- running the scenario ----

    async def run(self) -> None:
        for _ in range(self.events // EVENTS_PER_ROUND):
            await self.run_round()
        await self.close()

    async def run_round(self) -> None:
        rng = self.rng
        clients = range(rng.choice((1, rng.randint(1, MAX_CLIENTS))))
        for client in clients:
            await self.connect(client)
        await asyncio.sleep(rng.choice((0.01, 3.0)))

        self.history.clear()
        self.leases.clear()
        for _ in range(rng.choice((1, 1, 2, 3))):
            self.plan_fault()
        self.trigger_faults("start")
        tasks = [self.work(client, task) for client in clients for task in range(rng.choice((1, 1, 2)))]
        await asyncio.gather(*tasks)
        self.planned_faults.clear()
        while self.faults:
            await asyncio.sleep(0.1)

        await asyncio.sleep(FREE_WITHIN_NS / 1e9)
        await self.check_free()
        self.seen["recoveries"] += 1

    async def connect(self, client: int) -> None:
        """Use the lock once. A blocking acquire replaces the connections that earlier faults dropped."""
        try:
            async with self.lock(self.kind.make, client, blocking_timeout=BLOCKING_TIMEOUT):
                await asyncio.sleep(0.01)
        except LockError as error:
            raise self.violation(f"nothing fails any more, and process {client} is told: {error}") from error

    async def check_free(self) -> None:
        """A new process, which has no lost connections, gets the lock at its first attempt."""
        lock = self.lock(self.kind.contender or self.kind.make, MAX_CLIENTS + self.seen["recoveries"])
        if not await lock.acquire(blocking=False):
            raise self.violation("all calls and faults have ended, and the lock is taken")
        await lock.release()


def simulate_recovery(seed: int, events: int = 2000, mutant: str | None = None, kind: str = "") -> Outcome:
    """Run one seed; see `simulate_exclusion`. By default the seed chooses one of the `KINDS`."""
    scenario = Recovery(seed, events, kind or list(KINDS)[seed // 2 % len(KINDS)])
    with unconfirmed_releases(scenario):
        return scenario.result(seed, mutant)
