"""Scenario: processes wait for a held lock, a fault occurs, and then they take turns in a loop.

The processes wait inside or outside the server-side queue, with or without added latency, and have one task
or two. The tasks of a process share a turn while they hand the lock off.

-   While nothing happens, a process sends each node at most two requests a second.
-   Each process gets a turn within 20 turns and one for each waiter, also after a stall of its own. That
    needs at most one process outside the queue, since several race for the free turns. With such a process,
    turns count only after the queue entries of frozen waiters have expired; and on several nodes, where
    nothing is reserved, only if the queue has one process.
-   The lock is never unused for more than 2 s, whatever has happened to a node or a message. One waiter that
    is frozen or killed costs at most 1 s, and thirty at most 3 s.
-   No two hold the lock at once.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from functools import partial

import redbolt.asyncio
from redbolt._base.clock import NEVER
from redbolt._redis.clients.node import Node
from redbolt.asyncio import Lock, RedLock

from .commands import Commands, ErrorReply
from .hot_lock import FOREIGN, NAME, QUEUE, force_pipelined_acquire, run_while_awake, set_event
from .scenario import NODE_TIMEOUT, Outcome, Simulation
from .sockets import Socket
from .world import MS, Server, Violation

__all__ = ["simulate_turns"]

PORTS_PER_PROCESS = 10  # each process has its own address for each node
HOLD, ADDED_LATENCY_NS = 0.02, 2 * MS  # an unreserved turn must last longer than a round trip plus 2 ms
MAX_TURNS, MAX_GRANTS = 20, 3000
IDLE_PERIOD = 10.0  # seconds in which requests are counted
ENTRY_EXPIRY_NS = 4500 * MS  # until a queue entry has expired and the next waiter has noticed


class Turns(Simulation):
    """The state of one run.

    Attributes:
        missed_turns: for each process that waits and is awake, how many turns others have had meanwhile.
        lost_clients: the processes that are frozen or killed.
        fair_from_ns: when turns begin to be counted. Node and message faults may break the queue order.
        max_unused: seconds for which the lock may be unused.
        free_since_ns: when the lock became free.
    """

    def __init__(self, seed: int, events: int) -> None:
        super().__init__(seed, events)
        rng = self.rng
        self.servers = [Server(self.world, number, 1.0, True) for number in range(rng.choice((1, 1, 3, 5)))]
        self.minority = self.servers[: len(self.servers) // 2]  # the first node has the queue
        for server in self.servers:
            self.set_normal_latency(server)
            server.on_command, server.on_create = self.on_command, self.on_create
        faults = (self.stall, self.lose_waiters, self.lose_messages, self.silence, self.fail_nodes)
        self.fault = faults[seed % 7] if seed % 7 < len(faults) else self.no_fault
        self.lost_clients = range(rng.choice((1, 1, 30)) if self.fault == self.lose_waiters else 0)
        self.live_clients = range(len(self.lost_clients), len(self.lost_clients) + rng.choice((2, 2, 3, 6)))
        self.pipelines_acquires = seed % 4 == 3  # each process then has one task with its own connection
        self.waiting_modes = ["queue"] * self.live_clients.stop
        self.outsiders = rng.choice((0, 1, 1, 1, len(self.live_clients)))
        for client in rng.sample(self.live_clients, self.outsiders):
            self.waiting_modes[client] = rng.choice(("tracking", "without rights"))
        self.awake: defaultdict[int, asyncio.Event] = defaultdict(set_event)
        self.requests: set[tuple[int, int]] = set()  # port and time: pipelined commands count once
        self.missed_turns: dict[int, int] = {}
        is_fair = self.outsiders <= (len(self.servers) == 1 or len(self.live_clients) == 2)
        self.fair_from_ns = 0 if is_fair else NEVER
        self.max_unused, self.free_since_ns = 2.0, 0
        self.holder: int | None = None
        self.owner: int | None = None  # the client whose turn it is
        self.created = 0  # keys created since the last hold

    def on_command(self, peer: Socket, arguments: list[bytes]) -> ErrorReply | None:
        self.requests.add((peer.port, self.world.now))
        is_denied = (
            QUEUE[0] in arguments
            and self.waiting_modes[peer.port // PORTS_PER_PROCESS - 1] == "without rights"
        )
        return ErrorReply("NOPERM No permissions to access a key") if is_denied else None

    def on_create(self, peer: Socket) -> None:
        self.created += 1

    # ---- invariants ----

    def check_invariants(self) -> None:
        if self.holder is None and (unused := (self.world.now - self.free_since_ns) / 1e9) > self.max_unused:
            raise Violation(f"after {self.fault.__name__}, the lock is unused for {unused:.3f} s")

    def begin_turn(self, client: int) -> None:
        if self.holder is not None:
            raise Violation(f"processes {self.holder} and {client} hold the lock")
        self.digest.update(b"%d %d\n" % (self.world.now, client))
        self.seen["grants"] += 1
        self.missed_turns[client] = 0
        is_handed_off = self.owner == client and self.created <= len(self.minority)
        is_counted = not is_handed_off and self.world.now >= self.fair_from_ns
        self.seen["turns counted"] += is_counted
        for other in sorted(self.missed_turns.keys() - {client}) if is_counted else ():
            self.missed_turns[other] += 1
            if self.missed_turns[other] >= MAX_TURNS + len(self.live_clients):
                raise Violation(
                    f"{self.waiting_modes[other]} process {other} has missed {self.missed_turns[other]} turns"
                )
        self.holder = self.owner = client

    # ---- clients ----

    async def take_turns(self, client: int) -> None:
        nodes = [Node("127.0.0.1", PORTS_PER_PROCESS * (client + 1) + server.port) for server in self.servers]
        self.world.servers.update(zip([node.port for node in nodes], self.servers, strict=True))
        waiting = "tracking" if self.waiting_modes[client] == "tracking" else None
        kind, target = (Lock, nodes[0]) if len(nodes) == 1 else (RedLock, nodes)
        while not self.is_stopping:
            async with kind(target, NAME, engine="pure", node_timeout=NODE_TIMEOUT, waiting=waiting):
                self.begin_turn(client)
                await asyncio.sleep(HOLD)
                self.holder, self.free_since_ns, self.created = None, self.world.now, 0

    # ---- faults ----

    def no_fault(self) -> None:
        pass

    def freeze(self, client: int) -> None:
        self.awake[client].clear()
        if self.outsiders:
            self.fair_from_ns = max(self.fair_from_ns, self.world.now + ENTRY_EXPIRY_NS)

    def stall(self) -> None:
        """Freeze a waiter briefly, or until its queue entry has expired."""
        client = self.rng.choice(self.live_clients)
        self.freeze(client)
        del self.missed_turns[client]
        self.max_unused = 1.0

        def wake() -> None:
            self.awake[client].set()
            self.missed_turns[client] = 0

        self.world.at(self.world.now + int(self.rng.choice((0.0, 0.7, 1.5, 4.0)) * 1e9), wake)

    def lose_waiters(self) -> None:
        """The first waiters freeze or die."""
        self.max_unused, die = 1.0 if len(self.lost_clients) == 1 else 3.0, self.rng.random() < 0.3
        for client in self.lost_clients:
            self.freeze(client)
        for peer in list(self.world.sockets.values()):
            if die and peer.port // PORTS_PER_PROCESS - 1 in self.lost_clients:
                peer.resume(resets=True)

    def lose_messages(self) -> None:
        """Drop all pub/sub messages and tracking notifications from now on."""
        self.fair_from_ns = NEVER
        for server in self.servers:
            server.pushes = False

    def silence(self) -> None:
        """Stall the notification connections: they stay open, but deliver no data."""
        self.fair_from_ns = NEVER
        for peer in self.world.sockets.values():
            if peer.tracks:
                peer.stall()

    def fail_nodes(self) -> None:
        """A minority of the nodes fails for good, and the others lose the queue or their connections."""
        self.fair_from_ns = NEVER
        for server in self.minority:
            self.rng.choice((server.pause, partial(server.crash, False)))()
        for server in self.servers[len(self.minority) :]:
            self.rng.choice((server.reset_connections, partial(Commands(server), b"DEL", *QUEUE)))()

    # ---- running the scenario ----

    async def run(self) -> None:
        rng, world, tasks = self.rng, self.world, []
        for server in self.servers:
            Commands(server)(b"SET", NAME, FOREIGN, b"PX", b"30000")
        for client in (*self.lost_clients, *self.live_clients):
            if rng.random() < 0.5:
                world.added_latency_ns.update(
                    {
                        PORTS_PER_PROCESS * (client + 1) + server.port: ADDED_LATENCY_NS
                        for server in self.servers
                    }
                )
            for _ in range(1 if self.pipelines_acquires else rng.choice((1, 1, 2))):
                tasks.append(
                    asyncio.ensure_future(run_while_awake(self.awake[client], self.take_turns(client)))
                )
            await asyncio.sleep(0.01)
        await asyncio.sleep(1 + rng.random())
        self.requests.clear()
        await asyncio.sleep(IDLE_PERIOD)
        if (
            max_requests := max(Counter(port for port, _ in self.requests).values(), default=0)
        ) > 2 * IDLE_PERIOD:
            raise Violation(f"an idle process has sent a node {max_requests} requests in {IDLE_PERIOD} s")
        self.missed_turns = dict.fromkeys(self.live_clients, 0)
        self.fault()
        await asyncio.sleep(rng.choice((0.0, rng.random())))
        for server in self.servers:
            Commands(server)(b"DEL", NAME)
        self.free_since_ns = world.now
        what, count = ("grants", 30) if self.fair_from_ns == NEVER else ("turns counted", 60)
        while self.seen[what] < count or len(self.missed_turns) < len(self.live_clients):
            done, _ = await asyncio.wait(tasks, timeout=0.01, return_when=asyncio.FIRST_COMPLETED)
            for finished in done:  # a task that ends has found a violation
                finished.result()
            self.check_invariants()
            if self.seen["grants"] > MAX_GRANTS:
                raise Violation(f"the turn of process {self.owner} does not end")
        self.is_stopping = True
        self.seen.update({f"doors {state}": count for state, count in self.servers[0].pops.items()})
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        await redbolt.asyncio.close()


def simulate_turns(seed: int, events: int = 2000, mutant: str | None = None) -> Outcome:
    """Run one seed; see `simulate_exclusion`."""
    turns = Turns(seed, events)
    with force_pipelined_acquire(turns.pipelines_acquires):
        return turns.result(seed, mutant)
