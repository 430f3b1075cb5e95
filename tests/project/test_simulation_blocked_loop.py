"""The simulation with an event loop that is blocked, and with callers that never wait."""

import asyncio

import pytest

from tests.system.simulation import simulate_blocked_loop
from tests.system.simulation.blocked_loop import BlockedLoop
from tests.system.simulation.mutual_exclusion import NAME


@pytest.mark.heavy
def test_no_caller_enters_without_a_valid_lease_when_the_event_loop_is_blocked():
    seen = simulate_blocked_loop(8).seen
    assert seen["blocked beyond a lease"]
    assert seen["grants without waiting"]


class StoppedServer(BlockedLoop):
    """A run with one fault: a server stops with a write in its backlog, and the undo never reaches it."""

    node_counts = (3,)
    leases_ms = (500,)

    async def run(self):
        self.loses_data = False
        self.tasks = self.polling_tasks = []
        server, *_ = self.world.servers.values()
        lock = self.lock(0)
        self.calls += 4
        async with lock:
            await asyncio.sleep(0.02)  # wait until all servers are connected
        await asyncio.sleep(0.02)

        server.pause()
        async with lock:
            token = lock.lease.token
            await asyncio.sleep(0.02)
            server.up_ns = lambda: 3600 * 10**9
        await asyncio.sleep(600)  # long enough for the client to abandon the connection
        self.restore_server(server)
        assert server.get(NAME) == token

        await self.finish(clients=1)


def test_a_server_that_is_stopped_for_longer_than_the_lease_may_keep_a_token():
    assert StoppedServer(seed=1, events=0).result(1, mutant=None).seen["writes past their undo"]
