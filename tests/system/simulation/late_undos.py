"""The `mutual_exclusion` scenario with undos that reach a node while their token is in use.

The connection on which a node grants the lock stalls. The client abandons it and opens a new connection, on
which a renewal can restore the token. Then other nodes fail, so that a quorum needs this node. When the
stalled connection ends, the client undoes its unanswered write. If the holder wrongly counted this node's
vote for a renewal, it would be left with less than a quorum, and a second holder could enter.

The leases are long, because a connection is given up only after a second, and an undo expires with its lease.
"""

from __future__ import annotations

import asyncio

from .mutual_exclusion import MutualExclusion
from .scenario import Outcome
from .sockets import Socket
from .world import MS, Server

__all__ = ["simulate_late_undos"]


class LateUndos(MutualExclusion):
    """The state of one run."""

    node_counts = (3, 3, 4, 5)
    leases_ms = (4000, 6000)
    renewed_share = 0.9
    renewed_holds = (1.0, 2.0)

    async def inject_faults(self) -> None:
        rng, servers = self.rng, list(self.world.servers.values())
        while not self.is_stopping:
            first, *others = rng.sample(servers, self.node_count - self.quorum + 1)
            stalled = await self.stall_next_grant(first)
            granted_ns = self.world.now
            try:
                # A renewal is due every third of a lease.
                await self.sleep_until(granted_ns, rng.uniform(0.25, 0.7))
                for server in others:
                    server.crash(loses_data=False)
                await self.sleep_until(granted_ns, rng.uniform(0.6, 1.05))
            finally:
                stalled.resume(resets=rng.random() < 0.5)
            self.seen["stalled"] += 1
            await self.sleep_until(granted_ns, rng.uniform(1.2, 1.8))
            for server in others:
                self.restore_server(server)

    async def sleep_until(self, start_ns: int, leases: float) -> None:
        await asyncio.sleep((start_ns + leases * self.lease_ms * MS - self.world.now) / 1e9)

    async def stall_next_grant(self, server: Server) -> Socket:
        """Wait until a connection creates a key on a server, and stall it before the reply."""
        stalled: asyncio.Future[Socket] = asyncio.get_running_loop().create_future()

        def stall(peer: Socket) -> None:
            if not stalled.done():
                peer.stall()
                stalled.set_result(peer)

        server.on_create = stall
        return await stalled


def simulate_late_undos(seed: int, events: int = 2000, mutant: str | None = None) -> Outcome:
    """Run one seed; see `simulate_exclusion`."""
    return LateUndos(seed, events, mutant).result(seed, mutant)
