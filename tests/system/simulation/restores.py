"""Scenario: a holder on several servers keeps extending its lease through faults, until a forced unlock.

One server stalls or loses its connections in silence. Then another one restarts without its data.

-   While the lock is held, no command of its holder deletes a confirmed copy of its token.
-   The holder keeps the lock through these faults, and nobody else gets it.
-   After a forced unlock has reported success, no extension is granted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from redbolt import LockError, LockNotOwned, Node, NodesUnavailable
from redbolt._locks.redis.operations import force_unlock
from redbolt.asyncio import RedLock, ReentrantRedLock

from .mutual_exclusion import NAME
from .scenario import Outcome, Simulation
from .sockets import Socket
from .world import MS, Server, Violation

__all__ = ["simulate_restores"]

HOLDER, CONTENDER, OPERATOR = 100, 200, 300  # each process has its own port for each server
LEASE = 120  # seconds


class Restores(Simulation):
    """The state of one run."""

    def __init__(self, seed: int, events: int) -> None:
        super().__init__(seed, events)
        rng = self.rng
        self.style = rng.choice(("extend", "re-enter", "manager"))
        self.servers = [
            Server(self.world, port, 1.0, rng.random() < 0.7) for port in range(rng.choice((3, 3, 5)))
        ]
        for server in self.servers:
            self.set_normal_latency(server)
            server.on_delete = self.on_delete
            for process in HOLDER, CONTENDER, OPERATOR:
                self.world.servers[process + server.port] = server
                self.world.added_latency_ns[process + server.port] = rng.choice((0, 2, 40)) * MS
        self.interval = rng.choice((0.2, 0.7))  # seconds between extensions
        self.is_being_evicted = self.is_evicted = False

    def on_delete(self, peer: Socket, value: Any) -> None:
        if HOLDER <= peer.port < CONTENDER and not self.is_being_evicted:
            raise Violation(f"{self.style}: the holder deletes a confirmed copy of its token")

    def nodes(self, process: int) -> list[Node]:
        return [Node("127.0.0.1", process + server.port) for server in self.servers]

    def lock(self, process: int, **options: Any) -> Any:
        kind = ReentrantRedLock if self.style == "re-enter" else RedLock
        return kind(self.nodes(process), NAME, LEASE, engine="pure", **options)

    # ---- the holder ----

    async def acquire(self) -> Callable[[], Awaitable[bool]]:
        """Acquire the lock, and return the call that extends it."""
        if self.style == "manager":
            manager = RedLock(self.nodes(HOLDER), engine="pure")
            grant = await manager.lock(NAME, LEASE * 1000)
            return partial(manager.extend, NAME, grant["token"], LEASE * 1000)

        lock = self.lock(HOLDER, renew=self.rng.random() < 0.5)
        assert await lock.acquire()
        lease = lock.lease

        async def reenter() -> bool:
            if not await lock.acquire(blocking=False):
                return False
            is_same_lease = lock.lease is lease
            await lock.release()
            return is_same_lease

        return reenter if self.style == "re-enter" else lock.reacquire

    async def hold(self) -> None:
        """Extend the lock until it is lost."""
        extend = await self.acquire()
        self.seen["grants"] += 1
        while True:
            was_evicted = self.is_evicted
            try:
                if not await extend():
                    break
                if was_evicted:
                    raise Violation(f"{self.style}: an extension is granted after a forced unlock")
            except NodesUnavailable:
                self.seen["not extended"] += 1
            except LockNotOwned:
                break
            await asyncio.sleep(self.interval)
        if not self.is_being_evicted:
            raise Violation(f"{self.style}: the holder has lost the lock to faults of a minority")

    # ---- faults and the operator ----

    async def stall_then_restart(self) -> None:
        stalled, restarted = self.rng.sample(self.servers, 2)
        self.inject_fault(self.rng.choice(("pause", "cut", "silent loss")), stalled)
        await asyncio.sleep(self.rng.uniform(0.2, 4))
        self.restore_server(stalled)
        await asyncio.sleep(self.rng.uniform(0, 3))

        self.inject_fault("forget", restarted)
        self.restore_server(restarted)
        try:
            if await self.lock(CONTENDER).acquire(blocking=False):
                raise Violation(f"{self.style}: two hold the lock")
        except NodesUnavailable:
            self.seen["unavailable"] += 1

    async def await_all_copies(self) -> None:
        await asyncio.sleep(1)  # for the undo of the contender's attempt
        for _ in range(50):
            if all(server.get(NAME) for server in self.servers):
                return await asyncio.sleep(0.1)  # the reply to the last restore is on its way
            await asyncio.sleep(0.1)
        raise Violation(f"{self.style}: a lost key is not restored")

    async def unlock(self) -> None:
        """Call `force_unlock`, or else go from server to server, as ``redbolt unlock`` does."""
        lock = self.lock(OPERATOR)
        if self.style == "re-enter":
            await lock.force_unlock()
            return

        token = self.servers[0].get(NAME)
        for node in self.nodes(OPERATOR):
            await RedLock([node], engine="pure").unlock(NAME, token)
            await asyncio.sleep(self.rng.uniform(0, 0.5))
        await lock._run_operation(
            lambda lock, engine, _: force_unlock.confirm_force_unlock(engine, lock._lock_spec, token)
        )

    async def run_operator(self) -> None:
        await self.await_all_copies()
        for _ in range(self.rng.randint(0, 2)):
            await self.stall_then_restart()
            await self.await_all_copies()

        self.interval = 0.01
        await asyncio.sleep(self.rng.uniform(0.7, 1))
        self.is_being_evicted = True
        try:
            await self.unlock()
        except LockError as error:
            raise Violation(
                f"{self.style}: nothing fails any more, and a forced unlock does: {error}"
            ) from error
        self.is_evicted = True
        self.seen["forced unlocks"] += 1

    async def run(self) -> None:
        await asyncio.gather(self.hold(), self.run_operator())
        await self.close()


def simulate_restores(seed: int, events: int = 2000, mutant: str | None = None) -> Outcome:
    """Run one seed; see `simulate_exclusion`."""
    return Restores(seed, events).result(seed, mutant)
