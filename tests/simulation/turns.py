"""One run: processes wait for a lock that is taken, something fails, and then they take turns in a loop.

They are in the queue on the server or outside it, near or far, and have one task or two. The tasks of a
process share a turn while they hand the lock off.

-   While nothing happens, a process sends each node at most two requests a second.
-   Each process gets a turn within 20 turns and one for each waiter, also after a stall of its own. That
    needs at most one process outside the queue, since several race for the free turns. Beside that one, turns
    count when the places of frozen waiters have expired; and on several nodes, where nothing is reserved,
    only if the queue has one process.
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
from redbolt.asyncio import Lock, RedLock
from redbolt.node import Node

from .data import Commands, Failure
from .hot_lock import FOREIGN, NAME, QUEUE, only_while, set_event, with_doors
from .scene import LIMIT, Outcome, Simulation
from .sockets import Socket
from .world import MS, Server, Violation

__all__ = ["play_turns"]

PORTS = 10  # for each process, which has its own address for each node
HOLD, FAR_NS = 0.02, 2 * MS  # a free turn has to outlast a round trip and 2 ms
MOST_TURNS, MOST_GRANTS = 20, 3000
QUIET = 10.0  # seconds in which requests are counted
EXPIRED_NS = 4500 * MS  # a place has expired, and the next waiter has found that out


class Turns(Simulation):
    """The state of one run.

    Attributes:
        passed: for each process that waits and is awake, how many turns others have had meanwhile.
        absent: the processes that are frozen or killed.
        fair_ns: from when on turns are counted. Faults of nodes and messages may cost the order.
        longest_unused: seconds for which the lock may be unused.
        free_ns: since when it is.
    """

    def __init__(self, seed: int, events: int) -> None:
        super().__init__(seed, events)
        rng = self.rng
        self.servers = [Server(self.world, number, 1.0, True) for number in range(rng.choice((1, 1, 3, 5)))]
        self.minority = self.servers[: len(self.servers) // 2]  # the first node has the queue
        for server in self.servers:
            self.calm(server)
            server.on_command, server.on_create = self.on_command, self.on_create
        faults = (self.stall, self.lose_waiters, self.lose_messages, self.silence, self.fail_nodes)
        self.fault = faults[seed % 7] if seed % 7 < len(faults) else self.no_fault
        self.absent = range(rng.choice((1, 1, 30)) if self.fault == self.lose_waiters else 0)
        self.living = range(len(self.absent), len(self.absent) + rng.choice((2, 2, 3, 6)))
        self.has_doors = seed % 4 == 3  # each process then has one task, whose connection is its own
        self.ways = ["queue"] * self.living.stop
        self.outsiders = rng.choice((0, 1, 1, 1, len(self.living)))
        for client in rng.sample(self.living, self.outsiders):
            self.ways[client] = rng.choice(("tracking", "without rights"))
        self.awake: defaultdict[int, asyncio.Event] = defaultdict(set_event)
        self.requests: set[tuple[int, int]] = set()  # port and time: commands that come together are one
        self.passed: dict[int, int] = {}
        is_fair = self.outsiders <= (len(self.servers) == 1 or len(self.living) == 2)
        self.fair_ns = 0 if is_fair else NEVER
        self.longest_unused, self.free_ns = 2.0, 0
        self.holder: int | None = None
        self.owner: int | None = None  # whose turn it is
        self.created = 0  # keys, since the last block

    def on_command(self, peer: Socket, words: list[bytes]) -> Failure | None:
        self.requests.add((peer.port, self.world.now))
        is_denied = QUEUE[0] in words and self.ways[peer.port // PORTS - 1] == "without rights"
        return Failure("NOPERM No permissions to access a key") if is_denied else None

    def on_create(self, peer: Socket) -> None:
        self.created += 1

    # ---- conditions ----

    def look(self) -> None:
        if self.holder is None and (unused := (self.world.now - self.free_ns) / 1e9) > self.longest_unused:
            raise Violation(f"after {self.fault.__name__}, the lock is unused for {unused:.3f} s")

    def begin_turn(self, client: int) -> None:
        if self.holder is not None:
            raise Violation(f"processes {self.holder} and {client} hold the lock")
        self.digest.update(b"%d %d\n" % (self.world.now, client))
        self.seen["grants"] += 1
        self.passed[client] = 0
        is_handed_off = self.owner == client and self.created <= len(self.minority)
        is_counted = not is_handed_off and self.world.now >= self.fair_ns
        self.seen["turns counted"] += is_counted
        for other in sorted(self.passed.keys() - {client}) if is_counted else ():
            self.passed[other] += 1
            if self.passed[other] >= MOST_TURNS + len(self.living):
                raise Violation(f"{self.ways[other]} process {other} has missed {self.passed[other]} turns")
        self.holder = self.owner = client

    # ---- clients ----

    async def take_turns(self, client: int) -> None:
        nodes = [Node("127.0.0.1", PORTS * (client + 1) + server.port) for server in self.servers]
        self.world.servers.update(zip([node.port for node in nodes], self.servers, strict=True))
        waiting = "tracking" if self.ways[client] == "tracking" else None
        kind, where = (Lock, nodes[0]) if len(nodes) == 1 else (RedLock, nodes)
        while not self.over:
            async with kind(where, NAME, engine="pure", node_timeout=LIMIT, waiting=waiting):
                self.begin_turn(client)
                await asyncio.sleep(HOLD)
                self.holder, self.free_ns, self.created = None, self.world.now, 0

    # ---- faults ----

    def no_fault(self) -> None:
        pass

    def freeze(self, client: int) -> None:
        self.awake[client].clear()
        if self.outsiders:
            self.fair_ns = max(self.fair_ns, self.world.now + EXPIRED_NS)

    def stall(self) -> None:
        """A waiter stands still for a moment, or until it has lost its place."""
        client = self.rng.choice(self.living)
        self.freeze(client)
        del self.passed[client]
        self.longest_unused = 1.0

        def wake() -> None:
            self.awake[client].set()
            self.passed[client] = 0

        self.world.at(self.world.now + int(self.rng.choice((0.0, 0.7, 1.5, 4.0)) * 1e9), wake)

    def lose_waiters(self) -> None:
        """The first waiters freeze or die."""
        self.longest_unused, die = 1.0 if len(self.absent) == 1 else 3.0, self.rng.random() < 0.3
        for client in self.absent:
            self.freeze(client)
        for peer in list(self.world.sockets.values()):
            if die and peer.port // PORTS - 1 in self.absent:
                peer.resume(resets=True)

    def lose_messages(self) -> None:
        """No message and no notification arrives from now on."""
        self.fair_ns = NEVER
        for server in self.servers:
            server.pushes = False

    def silence(self) -> None:
        """The connections on which the processes listen stay open, and carry nothing any more."""
        self.fair_ns = NEVER
        for peer in self.world.sockets.values():
            if peer.tracks:
                peer.stall()

    def fail_nodes(self) -> None:
        """A minority of the nodes fails for good, and the others lose the queue or their connections."""
        self.fair_ns = NEVER
        for server in self.minority:
            self.rng.choice((server.pause, partial(server.crash, False)))()
        for server in self.servers[len(self.minority) :]:
            self.rng.choice((server.reset_connections, partial(Commands(server), b"DEL", *QUEUE)))()

    # ---- the run ----

    async def run(self) -> None:
        rng, world, tasks = self.rng, self.world, []
        for server in self.servers:
            Commands(server)(b"SET", NAME, FOREIGN, b"PX", b"30000")
        for client in (*self.absent, *self.living):
            if rng.random() < 0.5:
                world.distances_ns.update({PORTS * (client + 1) + one.port: FAR_NS for one in self.servers})
            for _ in range(1 if self.has_doors else rng.choice((1, 1, 2))):
                tasks.append(asyncio.ensure_future(only_while(self.awake[client], self.take_turns(client))))
            await asyncio.sleep(0.01)
        await asyncio.sleep(1 + rng.random())
        self.requests.clear()
        await asyncio.sleep(QUIET)
        if (most := max(Counter(port for port, _ in self.requests).values(), default=0)) > 2 * QUIET:
            raise Violation(f"an idle process has sent a node {most} requests in {QUIET} s")
        self.passed = dict.fromkeys(self.living, 0)
        self.fault()
        await asyncio.sleep(rng.choice((0.0, rng.random())))
        for server in self.servers:
            Commands(server)(b"DEL", NAME)
        self.free_ns = world.now
        what, count = ("grants", 30) if self.fair_ns == NEVER else ("turns counted", 60)
        while self.seen[what] < count or len(self.passed) < len(self.living):
            done, _ = await asyncio.wait(tasks, timeout=0.01, return_when=asyncio.FIRST_COMPLETED)
            for one in done:  # a task that ends has found a violation
                one.result()
            self.look()
            if self.seen["grants"] > MOST_GRANTS:
                raise Violation(f"the turn of process {self.owner} does not end")
        self.over = True
        self.seen.update({f"doors {state}": count for state, count in self.servers[0].pops.items()})
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        await redbolt.asyncio.close()


def play_turns(seed: int, events: int = 2000, mutant: str | None = None) -> Outcome:
    """Play one seed; see `tests.simulation.play.play`."""
    turns = Turns(seed, events)
    with with_doors(turns.has_doors):
        return turns.result(seed, mutant)
