"""Scenario: a holder extends, shortens and nests its lock, and cancels some of these calls, while commands
reach the servers long after their connection was given up. This is checked after each event and each call:

-   Whenever ``left()`` says t, a quorum of the servers keeps the key for at least t.

No server loses data, and their clocks stay within the drift allowance. The leases are long, because a
connection is given up only after a second. Each hold has its own key, so that none waits for an earlier one.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Sequence
from functools import partial

from redbolt import LockError
from redbolt._locks.redis.lease.lease import Lease
from redbolt._redis.clients.node import Node
from redbolt.asyncio import Lock, RedLock, ReentrantLock, ReentrantRedLock

from .commands import ErrorReply
from .mutual_exclusion import MAX_CLOCK_RATE
from .scenario import MAX_DRAIN_TIME, NODE_TIMEOUT, Outcome, Simulation
from .sockets import Socket
from .world import Server, Violation, tokens_in

__all__ = ["simulate_late_writes"]

LEASES = 4, 6, 20  # seconds
EXTENSIONS = 3, 8, 60, 600  # seconds
MAX_STALL = 6  # seconds
ROUNDS_PER_HOLD = 2
BRIEF_FAULTS = "pause", "crash", "cut", "slow", "reset"

AnyLock = Lock | ReentrantLock


def refuse_scripts(peer: Socket, argv: list[bytes]) -> ErrorReply | None:
    if argv[0] in (b"EVAL", b"EVALSHA"):
        return ErrorReply(
            f"NOPERM User shop has no permissions to run the '{argv[0].decode().lower()}' command"
        )
    return None


class LateWrites(Simulation):
    """The state of one run.

    Attributes:
        lease: the lease that is being checked.
        holds: the lock object of each acquire that is not yet released.
        stalled: the connections whose messages are held back.
    """

    node_counts: Sequence[int] = 1, 1, 3, 3, 3, 5

    def __init__(self, seed: int, events: int) -> None:
        super().__init__(seed, events)
        rng = self.rng
        self.node_count = rng.choice(self.node_counts)
        self.has_scripts = seed % 5 != 4
        if not self.has_scripts:  # a stalled minority is a documented limit for such a user
            self.node_count = 1
        self.quorum = self.node_count // 2 + 1
        self.lease: Lease | None = None
        self.holds: list[AnyLock] = []
        self.stalled: set[Socket] = set()
        self.stalling_next: list[Server] = []  # each stalls after its next command, in the middle of a call

        native = not self.has_scripts or rng.random() < 0.7
        rates = (MAX_CLOCK_RATE,) if self.is_worst_case else (1 / MAX_CLOCK_RATE, 1.0, MAX_CLOCK_RATE)
        for number in range(self.node_count):
            server = Server(self.world, 20_000 + number, rng.choice(rates), native)
            server.on_command = self.on_command
            self.set_normal_latency(server)
        self.servers = list(self.world.servers.values())
        self.world.on_event = self.check_invariant

    # ---- the invariant ----

    def check_invariant(self) -> None:
        lease = self.lease
        if lease is None or not (left := lease.left()):
            return
        kept = sorted((self.time_kept(server, lease) for server in self.servers), reverse=True)
        if kept[self.quorum - 1] < left:
            times = ", ".join(f"{seconds:.3f}" for seconds in kept)
            raise Violation(f"left() says {left:.3f} s, but the servers keep {lease.key!r} for {times} s")

    def time_kept(self, server: Server, lease: Lease) -> float:
        """The seconds for which a server keeps the lease's token, unless another command arrives."""
        if lease.value not in tokens_in(server.get(lease.key)):
            return 0.0
        return (server.expiry_ns(lease.key) - self.world.now) / 1e9

    def on_command(self, peer: Socket, argv: list[bytes]) -> ErrorReply | None:
        lease = self.lease
        if peer.given_up_ns and lease is not None and lease.held and lease.value in argv:
            self.seen["late commands on a valid lease"] += 1
        for server in [each for each in self.stalling_next if peer in each.connections]:
            self.stalling_next.remove(server)
            self.after(0.0003, partial(self.stall_connections, server))  # the reply has arrived by then
        return None if self.has_scripts else refuse_scripts(peer, argv)

    # ---- faults ----

    def after(self, seconds: float, call: partial[None]) -> None:
        self.world.at(self.world.now + int(seconds * 1e9), call)

    def fail_briefly(self, server: Server) -> None:
        self.inject_fault(self.rng.choice(BRIEF_FAULTS), server)
        self.after(self.rng.uniform(0, 1), partial(self.restore_server, server))

    def stall_connections(self, server: Server) -> None:
        for connection in server.connections:
            if not connection.given_up_ns and connection not in self.stalled:
                connection.stall()
                self.stalled.add(connection)
                self.after(self.rng.uniform(0.5, MAX_STALL), partial(self.deliver, server, connection))

    def deliver(self, server: Server, connection: Socket) -> None:
        """End a stall. Like a proxy, deliver the commands even if the connection was reset meanwhile."""
        self.stalled.remove(connection)
        server.connections[connection] = None
        connection.resume(resets=False)

    # ---- the holder ----

    def lock(self, name: str, is_reentrant: bool) -> AnyLock:
        """Make a lock object with a random lease."""
        nodes = [Node("127.0.0.1", server.port) for server in self.servers]
        timeout = self.rng.choice(LEASES)
        renew = self.rng.random() < 0.3
        options = {"engine": "pure", "node_timeout": NODE_TIMEOUT, "blocking": False, "renew": renew}
        if self.node_count == 1:
            return (ReentrantLock if is_reentrant else Lock)(nodes[0], name, timeout, **options)
        return (ReentrantRedLock if is_reentrant else RedLock)(nodes, name, timeout, **options)

    async def call(self, kind: str, call: Awaitable[object]) -> bool:
        """Await a call, which may be cancelled at any stage. Return whether it has succeeded."""
        timeout = None
        if self.rng.random() < 0.3:
            timeout = self.rng.choice((0, 0.0002, NODE_TIMEOUT / 2))
        try:
            async with asyncio.timeout(timeout):
                result = await call
        except TimeoutError:
            self.seen["cancelled"] += 1
            return False
        except LockError:
            self.seen["failed writes"] += 1
            return False
        finally:
            self.check_invariant()
        self.seen[kind] += 1
        return result is not False

    async def extend(self) -> None:
        rng, lock = self.rng, self.holds[-1]
        seconds = rng.choice(EXTENSIONS)
        chance = rng.random()
        if chance < 0.5:
            await self.call("extensions", lock.extend(seconds))
        elif chance < 0.8:
            kind = "shortenings" if seconds < lock.left() else "extensions"
            await self.call(kind, lock.extend(seconds, replace_ttl=True))
        else:
            await self.call("reacquires", lock.reacquire())

    async def write(self, name: str, is_reentrant: bool) -> None:
        """Make one random call that sets the TTL, or two at once."""
        chance = self.rng.random()
        if is_reentrant and chance < 0.3:
            lock = self.lock(name, is_reentrant)
            if await self.call("nested acquires", lock.acquire()):
                self.holds.append(lock)
        elif len(self.holds) > 1 and chance < 0.55:
            await self.call("nested releases", self.holds.pop().release())
        elif chance < 0.9:
            await self.extend()
        else:
            await asyncio.gather(self.extend(), self.extend())

    async def overtake_a_write(self, name: str, is_reentrant: bool) -> None:
        """Stall a write on some servers. Then write again, usually on new connections, while others fail."""
        rng = self.rng
        await self.write(name, is_reentrant)
        await asyncio.sleep(rng.choice((0, 0.1)))

        servers = rng.sample(self.servers, self.node_count)
        stalled_count = rng.choice((max(1, self.quorum - 1), rng.randint(1, self.node_count)))
        if self.node_count > 1 and rng.random() < 0.5:
            self.stalling_next = servers[:stalled_count]
        else:
            for server in servers[:stalled_count]:
                self.stall_connections(server)
        await self.write(name, is_reentrant)
        self.stalling_next = []
        await asyncio.sleep(rng.uniform(0.8, 2))
        await self.write(name, is_reentrant)

        if rng.random() < 0.6:
            self.fail_briefly(servers[-1])
        await self.call("extensions", self.holds[-1].extend(rng.choice(EXTENSIONS) * 10))
        await asyncio.sleep(rng.uniform(0, 3))

    async def hold(self, name: str) -> None:
        """Acquire a lock, write its TTL repeatedly during faults, and release it."""
        rng = self.rng
        is_reentrant = self.has_scripts and rng.random() < 0.6
        lock = self.lock(name, is_reentrant)
        try:
            await lock.acquire()
        except LockError:
            return
        lease = self.lease = lock.lease
        if lease is None:
            return
        self.holds = [lock]
        self.seen["grants"] += 1

        for _ in range(ROUNDS_PER_HOLD):
            if lease.held:
                await self.overtake_a_write(name, is_reentrant)
                self.digest.update(b"%d %f\n" % (self.world.now, lease.left()))

        while self.stalled and lease.held:
            await asyncio.sleep(0.5)
        while self.holds:
            with contextlib.suppress(LockError):
                await self.holds.pop().release()

    async def run(self) -> None:
        numbers = itertools.count()
        while self.world.count < self.events:
            await self.hold(f"name {next(numbers)}")
            await asyncio.sleep(0.5)
        await asyncio.sleep(MAX_STALL + MAX_DRAIN_TIME)
        await self.close()


def simulate_late_writes(seed: int, events: int = 2000, mutant: str | None = None) -> Outcome:
    """Run one seed; see `simulate_exclusion`."""
    return LateWrites(seed, events).result(seed, mutant)
