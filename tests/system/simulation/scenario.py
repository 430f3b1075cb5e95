"""The base of all scenarios: a seed that determines everything, and servers that fail."""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from random import Random
from typing import NamedTuple

import redbolt.asyncio

from .loop import simulated_environment
from .mutants import mutated
from .world import MS, Server, Violation, World

__all__ = ["FAULTS", "NODE_TIMEOUT", "Outcome", "Simulation"]

NODE_TIMEOUT = 0.05  # seconds
MAX_DRAIN_TIME = 30  # seconds for which the library reads a connection that it has given up
FAULTS = "pause", "crash", "cut", "slow", "reset", "silent loss", "forget", "full"


class Outcome(NamedTuple):
    """The result of a run."""

    events: int
    grants: int
    digest: str
    """A hash of all grants and their times. Runs with the same seed have the same digest."""
    seen: Counter[str]


class Simulation:
    """One simulation run. Subclasses define the clients' behaviour and the invariants.

    Attributes:
        events: how many events there are before the faults end.
        is_worst_case: whether messages take no time, or nearly all of the node timeout.
        loses_data: whether nodes may lose their data.
        is_stopping: whether the clients should stop.
        seen: the number of occurrences of each kind of event.
    """

    lease_ms: int
    loses_data = False

    def __init__(self, seed: int, events: int) -> None:
        self.rng = Random(seed)
        self.events = events
        self.world = World(self.rng)
        self.is_worst_case = seed % 2 == 1
        self.is_stopping = False
        self.seen: Counter[str] = Counter()
        self.digest = hashlib.sha1(usedforsecurity=False)

    async def run(self) -> None:
        """Run the scenario to its end. Raise `Violation` if an invariant is broken."""
        raise NotImplementedError

    def result(self, seed: int, mutant: str | None) -> Outcome:
        """Run the scenario in its simulated world, with the mutant applied."""
        with mutated(mutant), simulated_environment(self.world, seed) as loop:
            try:
                loop.run_until_complete(self.run())
            except BaseException:
                self.is_stopping, self.world.on_event = True, lambda: None
                loop.set_exception_handler(lambda loop, context: None)  # other tasks may have failed too
                tasks = asyncio.all_tasks(loop)
                for task in tasks:
                    task.cancel()
                if tasks:
                    loop.run_until_complete(asyncio.wait(tasks))
                raise
        return Outcome(self.world.count, self.seen["grants"], self.digest.hexdigest(), self.seen)

    async def close(self) -> None:
        """Close the library, and check that its connections end. The library waits longer for the replies on
        a silently dropped connection.
        """
        await redbolt.asyncio.close()
        redbolt.close()
        await asyncio.sleep(3)
        if all(sock.is_lost for sock in self.world.sockets.values()):
            await asyncio.sleep(MAX_DRAIN_TIME)
        if self.world.sockets:
            raise Violation(f"{len(self.world.sockets)} connections are left")

    # ---- faults ----

    def set_normal_latency(self, server: Server) -> None:
        """Messages take 0.05 to 0.3 ms; in a worst-case run they take no time."""
        if self.is_worst_case:
            server.up_ns = server.down_ns = lambda: 0
        else:
            server.up_ns = server.down_ns = lambda: int(self.rng.uniform(0.05, 0.3) * MS)

    def set_high_latency(self, server: Server) -> None:
        """Messages take longer, sometimes longer than the node timeout. In a worst-case run replies take
        nearly all of it.
        """
        if self.is_worst_case:
            server.up_ns, server.down_ns = (lambda: 0), (lambda: int(NODE_TIMEOUT * 1e9) - MS)
        else:
            max_ms = self.rng.choice((5, 30, 80))
            server.up_ns = lambda: int(self.rng.uniform(0, max_ms) * MS)
            server.down_ns = lambda: int(self.rng.uniform(0, max_ms) * MS)

    async def inject_faults(self) -> None:
        """Inject a series of faults, some of which overlap."""
        rng, servers = self.rng, list(self.world.servers.values())
        while not self.is_stopping:
            await asyncio.sleep(rng.uniform(0, self.lease_ms / 1000))
            server = rng.choice(servers)
            fault = rng.choice(FAULTS)
            if fault == "forget" and not self.loses_data:
                continue
            self.inject_fault(fault, server)
            if rng.random() < 0.7:
                await asyncio.sleep(rng.uniform(0, self.lease_ms / 2000))
                self.restore_server(rng.choice(servers))
                self.restore_server(server)

    def inject_fault(self, fault: str, server: Server) -> None:
        """Begin one of the `FAULTS`. Lasting faults continue until `restore_server` is called."""
        self.seen[fault] += 1
        if fault == "pause" and server.up:
            server.pause()
        elif fault == "cut":
            server.is_partitioned = True
        elif fault == "full":
            server.is_full = True
        elif fault == "slow":
            self.set_high_latency(server)
        elif fault == "reset":
            server.reset_connections()
        elif fault == "silent loss":
            server.lose_connections()
        elif server.up:
            server.crash(fault == "forget")

    def restore_server(self, server: Server) -> None:
        if not server.up:
            server.start()
        if server.paused:
            server.resume()
        server.is_full = False
        server.end_partition()
        self.set_normal_latency(server)
