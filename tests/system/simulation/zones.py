"""A RedLock as it is deployed: each zone has one server and one client, and the servers restart in turn."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from .scenario import Simulation
from .world import MS, Server

__all__ = ["Zones"]


class Zones(Simulation):
    """Runs ``scenario(self)``. ``clients`` has the URLs by which each zone reaches the servers."""

    def __init__(self, count: int, round_trip_ms: int, scenario: Callable[[Zones], Awaitable[None]]) -> None:
        super().__init__(seed=0, events=0)
        self._scenario = scenario
        self.servers = [Server(self.world, 20_000 + zone, 1.0, native=True) for zone in range(count)]
        self.clients: list[list[str]] = [[] for _ in range(count)]
        for server_zone, server in enumerate(self.servers):
            self.set_normal_latency(server)
            for zone, urls in enumerate(self.clients):
                port = 21_000 + 100 * zone + server_zone
                self.world.servers[port] = server
                self.world.added_latency_ns[port] = 0 if zone == server_zone else round_trip_ms * MS // 2
                urls.append(f"redis://127.0.0.1:{port}")

    async def restart_empty(self, server: Server) -> None:
        server.crash(loses_data=True)
        await asyncio.sleep(1)
        server.start()
        await asyncio.sleep(1)  # longer than any reconnect backoff, so all clients can reconnect

    async def run(self) -> None:
        await self._scenario(self)
        await self.close()
