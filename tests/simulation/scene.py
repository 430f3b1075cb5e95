"""What all runs have in common: a seed that determines everything, and servers that fail."""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from random import Random
from typing import NamedTuple

import redbolt.asyncio

from .loop import inside
from .mutants import mutated
from .world import MS, Server, Violation, World

__all__ = ["FAULTS", "LIMIT", "Outcome", "Simulation"]

LIMIT = 0.05  # seconds: the node timeout
LONGEST_DRAIN = 30  # seconds for which the library reads a connection that it has given up
FAULTS = "pause", "crash", "cut", "slow", "reset", "silent loss", "forget", "full"


class Outcome(NamedTuple):
    """The result of a run."""

    events: int
    grants: int
    digest: str
    """A hash of all grants and their times: two runs of one seed have the same."""
    seen: Counter[str]


class Simulation:
    """A run. Its subclasses say what the clients do, and what must hold.

    Attributes:
        events: how many events there are before the faults end.
        worst: whether messages take no time, or nearly all of the node timeout.
        forgets: whether nodes may lose their data.
        over: whether the clients should stop.
        seen: how often what has occurred.
    """

    lease_ms: int
    forgets = False

    def __init__(self, seed: int, events: int) -> None:
        self.rng = Random(seed)
        self.events = events
        self.world = World(self.rng)
        self.worst = seed % 2 == 1
        self.over = False
        self.seen: Counter[str] = Counter()
        self.digest = hashlib.sha1(usedforsecurity=False)

    async def run(self) -> None:
        """Play to the end. Raises `Violation` if a condition does not hold."""
        raise NotImplementedError

    def result(self, seed: int, mutant: str | None) -> Outcome:
        """Run the scene in its world, while the library makes this mistake."""
        with mutated(mutant), inside(self.world, seed) as loop:
            try:
                loop.run_until_complete(self.run())
            except BaseException:
                self.over, self.world.on_event = True, lambda: None
                loop.set_exception_handler(lambda loop, context: None)  # others may have failed as well
                tasks = asyncio.all_tasks(loop)
                for task in tasks:
                    task.cancel()
                if tasks:
                    loop.run_until_complete(asyncio.wait(tasks))
                raise
        return Outcome(self.world.count, self.seen["grants"], self.digest.hexdigest(), self.seen)

    async def close(self) -> None:
        """Close the library, and check that its connections end. It waits longer for the replies on one that
        was lost in silence.
        """
        await redbolt.asyncio.close()
        redbolt.close()
        await asyncio.sleep(3)
        if all(one.is_lost for one in self.world.sockets.values()):
            await asyncio.sleep(LONGEST_DRAIN)
        if self.world.sockets:
            raise Violation(f"{len(self.world.sockets)} connections are left")

    # ---- faults ----

    def calm(self, server: Server) -> None:
        """Messages take 0.05 to 0.3 ms; in a worst-case run they take no time."""
        if self.worst:
            server.up_ns = server.down_ns = lambda: 0
        else:
            server.up_ns = server.down_ns = lambda: int(self.rng.uniform(0.05, 0.3) * MS)

    def slow(self, server: Server) -> None:
        """Messages take longer, sometimes longer than the node timeout. In a worst-case run replies take
        nearly all of it.
        """
        if self.worst:
            server.up_ns, server.down_ns = (lambda: 0), (lambda: int(LIMIT * 1e9) - MS)
        else:
            most = self.rng.choice((5, 30, 80))
            server.up_ns = lambda: int(self.rng.uniform(0, most) * MS)
            server.down_ns = lambda: int(self.rng.uniform(0, most) * MS)

    async def trouble(self) -> None:
        """Cause one fault after another, some of them at the same time."""
        rng, servers = self.rng, list(self.world.servers.values())
        while not self.over:
            await asyncio.sleep(rng.uniform(0, self.lease_ms / 1000))
            server = rng.choice(servers)
            what = rng.choice(FAULTS)
            if what == "forget" and not self.forgets:
                continue
            self.cause(what, server)
            if rng.random() < 0.7:
                await asyncio.sleep(rng.uniform(0, self.lease_ms / 2000))
                self.heal(rng.choice(servers))
                self.heal(server)

    def cause(self, what: str, server: Server) -> None:
        """Begin one of the `FAULTS`. `heal` ends those that last."""
        self.seen[what] += 1
        if what == "pause" and server.up:
            server.pause()
        elif what == "cut":
            server.cut = True
        elif what == "full":
            server.is_full = True
        elif what == "slow":
            self.slow(server)
        elif what == "reset":
            server.reset_connections()
        elif what == "silent loss":
            server.lose_connections()
        elif server.up:
            server.crash(what == "forget")

    def heal(self, server: Server) -> None:
        if not server.up:
            server.start()
        if server.paused:
            server.resume()
        server.is_full = False
        server.mend()
        self.calm(server)
