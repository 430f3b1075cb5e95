"""Scenario: unevenly loaded processes share a lock without faults, and later arrivals overtake a caller only
as often as docs/guarantees.md allows.

The seed draws the lock type, the number of processes, and for each process its callers, its hold time and its
arrival pattern.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass
from math import ceil
from random import Random
from typing import NamedTuple
from unittest.mock import patch

import redbolt.asyncio
from redbolt._locks.redis.waiting.queue import Queue
from redbolt._redis.clients.node import Node
from redbolt.asyncio import Lock, RedLock, ReentrantLock

from .scenario import NODE_TIMEOUT, Outcome, Simulation
from .world import MS, Server, Violation

__all__ = ["simulate_overtaking"]

NAME = "lock"
PORTS_PER_PROCESS = 10  # each process has its own address for each node
GRANTS = 150
# The bounds that docs/guarantees.md states.
CALLERS_PER_TURN = 17
UNQUEUED_CALLERS = 32
TURN_LIMIT_NS = 16 * MS
MAX_BACKOFF_NS = 110 * MS
JOIN_NS = 5 * MS  # a few round trips, after which a caller's process is in the queue


class Load(NamedTuple):
    """The load of one process. Its callers pause at random ("steady"), arrive together ("bursty"), or ask
    again at once ("looping").
    """

    callers: int
    hold_ns: int
    arrivals: str


@dataclass(eq=False)
class Call:
    """One acquire.

    Attributes:
        ahead: how many callers of the same process waited for the lock or held it on arrival, or arrived
            during this call's first attempt and were served first.
        was_queued: whether the process waited for the lock, and others have been waiting ever since it got
            it. Otherwise the process may have found the queue empty, or skipped it.
        backing_off: the processes that were letting others go first when this call got the lock.
    """

    process: int
    arrived_ns: int
    ahead: int
    was_queued: bool = False
    backing_off: frozenset[int] = frozenset()


def draw_load(rng: Random) -> Load:
    callers = rng.choice((1, 1, 2, 4, 12, 16, 30))
    hold_ms = rng.choice((1, 2, 5, 20, 20, 50, 200))
    return Load(callers, hold_ms * MS, rng.choice(("steady", "bursty", "looping")))


class Overtaking(Simulation):
    """The state of one run.

    Attributes:
        waiting: the calls that wait for the lock.
        served: the calls, in the order in which they got the lock.
        present: for each process, how many of its callers wait for the lock or hold it.
        released_ns: when the latest block ended.
        backoff_ends_ns: for each process, when its latest backoff ends.
    """

    def __init__(self, seed: int, events: int) -> None:
        super().__init__(seed, events)
        self.is_worst_case = False  # without latency, a release would overtake every join
        self.kind = self.rng.choice((Lock, Lock, ReentrantLock, RedLock))
        self.servers = [
            Server(self.world, port, 1.0, True) for port in range(3 if self.kind is RedLock else 1)
        ]
        for server in self.servers:
            self.set_normal_latency(server)
        self.loads = [draw_load(self.rng) for _ in range(self.rng.randint(2, 6))]
        self.waiting: list[Call] = []
        self.served: list[Call] = []
        self.present = Counter[int]()
        self.released_ns = 0
        self.backoff_ends_ns: dict[int, int] = {}

    # ---- clients ----

    async def call(self, process: int) -> None:
        nodes = [
            Node("127.0.0.1", PORTS_PER_PROCESS * (process + 1) + server.port) for server in self.servers
        ]
        self.world.servers.update(zip([node.port for node in nodes], self.servers, strict=True))
        call = Call(process, self.world.now, self.present[process])
        self.present[process] += 1
        self.waiting.append(call)

        async with self.kind(
            nodes if self.kind is RedLock else nodes[0], NAME, engine="pure", node_timeout=NODE_TIMEOUT
        ):
            self.note_grant(call)
            await asyncio.sleep(self.loads[process].hold_ns / 1e9)
            self.released_ns = self.world.now
        self.present[process] -= 1

    async def run_process(self, process: int) -> None:
        load = self.loads[process]
        round_time = sum(each.callers * each.hold_ns for each in self.loads) / 1e9

        async def call_repeatedly(mean_delay: float) -> None:
            while not self.is_stopping:
                await asyncio.sleep(self.rng.uniform(0, 2 * mean_delay))
                await self.call(process)

        if load.arrivals != "bursty":
            mean_delay = round_time / 2 if load.arrivals == "steady" else 0
            await asyncio.gather(*(call_repeatedly(mean_delay) for _ in range(load.callers)))
        while not self.is_stopping:
            await asyncio.sleep(self.rng.uniform(0, round_time))
            await asyncio.gather(*(self.call(process) for _ in range(load.callers)))

    # ---- invariants ----

    def note_backoff(self, queue: Queue) -> None:
        process = queue.engine.nodes[0].port // PORTS_PER_PROCESS - 1
        self.backoff_ends_ns[process] = min(queue.yields_until_ns, self.world.now + MAX_BACKOFF_NS)

    def note_simultaneous_calls(self, call: Call) -> None:
        """Count ``call`` as ahead of the calls that its process made just before it, and that still wait.
        Callers join their process's queue in the order in which their first attempts end.
        """
        for earlier in self.waiting[: self.waiting.index(call)]:
            if earlier.process == call.process and call.arrived_ns <= earlier.arrived_ns + JOIN_NS:
                earlier.ahead += 1
                self.seen["simultaneous calls reordered"] += 1

    def note_grant(self, call: Call) -> None:
        self.note_simultaneous_calls(call)
        self.waiting.remove(call)
        joined_ns = self.released_ns - JOIN_NS
        others_wait = any(
            each.process != call.process and each.arrived_ns < joined_ns for each in self.waiting
        )
        kept_lock = bool(self.served) and self.served[-1].process == call.process
        has_waited = self.served[-1].was_queued if kept_lock else call.arrived_ns < joined_ns
        call.was_queued = has_waited and others_wait
        call.backing_off = frozenset(
            process
            for process, ends_ns in self.backoff_ends_ns.items()
            if process != call.process and self.world.now < ends_ns
        )
        self.seen["grants during a backoff"] += bool(call.backing_off)

        self.check(call)
        self.served.append(call)
        self.digest.update(b"%d %d\n" % (self.world.now, call.process))
        self.seen["grants"] += 1
        self.is_stopping = self.seen["grants"] >= GRANTS

    def check(self, call: Call) -> None:
        """Check how many later arrivals of each process got the lock before this call."""
        later = Counter(
            (other.process, other.was_queued)
            for other in self.served
            if other.arrived_ns > call.arrived_ns + JOIN_NS and call.process not in other.backing_off
        )
        self.seen["overtaken"] += bool(later)

        rounds = 1 + call.ahead // CALLERS_PER_TURN
        for (process, was_queued), count in later.items():
            load = self.loads[process]
            per_turn = min(CALLERS_PER_TURN, load.callers + ceil(TURN_LIMIT_NS / load.hold_ns))
            allowed = 0 if process == call.process else rounds * per_turn if was_queued else UNQUEUED_CALLERS
            if count > allowed:
                raise Violation(
                    f"{count} later arrivals of {load} overtook a {self.kind.__name__} caller with"
                    f" {call.ahead} ahead in its process, but at most {allowed} may"
                )

    async def run(self) -> None:
        yield_turn = Queue.yield_turn

        def yield_and_record(queue: Queue, hold_ns: int) -> None:
            yield_turn(queue, hold_ns)
            self.note_backoff(queue)

        with patch.object(Queue, "yield_turn", yield_and_record):
            await asyncio.gather(*map(self.run_process, range(len(self.loads))))
        await redbolt.asyncio.close()


def simulate_overtaking(seed: int, events: int = 2000, mutant: str | None = None) -> Outcome:
    """Run one seed; see `simulate_exclusion`."""
    return Overtaking(seed, events).result(seed, mutant)
