"""RedLock across simulated zones and regions: simultaneous callers, and a rolling restart without data."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

import redbolt.asyncio as api
from redbolt import LockTimeout, Retry
from tests.system.simulation.zones import Zones

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("count", [3, 5]),
    pytest.mark.parametrize("round_trip_ms", [2, 120]),
]


@pytest.fixture
def simulate(count, round_trip_ms, monkeypatch):
    monkeypatch.setenv("REDBOLT_ENGINE", "pure")
    return lambda scenario: Zones(count, round_trip_ms, scenario).result(0, None)


async def job():
    await asyncio.sleep(5)
    return True


async def try_locked(urls, name):
    with suppress(LockTimeout):
        return await api.locked(urls, name, blocking=False)(job)()


async def try_leader(urls, name):
    async with api.leader(urls, name) as me:
        await asyncio.sleep(3)
        return me.leads


ACQUIRE_CALLS = {
    "non-blocking": lambda urls, name: api.RedLock(urls, name, 30).acquire(blocking=False),
    "own token": lambda urls, name: api.RedLock(urls, name, 30).acquire(blocking=False, token=urls[0] + name),
    "zero timeout": lambda urls, name: api.RedLock(urls, name, 30).acquire(blocking_timeout=0),
    "blocking": lambda urls, name: api.RedLock(urls, name, 30).acquire(blocking_timeout=0.5),
    "one try": lambda urls, name: api.RedLock(urls, name, 30, retry=Retry(1)).acquire(),
    "reentrant": lambda urls, name: api.ReentrantRedLock(urls, name, 30).acquire(blocking=False),
    "manager": lambda urls, name: api.RedLock(urls).lock(name, 30_000),
    "manager, one try": lambda urls, name: api.RedLock(urls, retry_count=1).lock(name, 30_000),
    "Locker": lambda urls, name: api.Locker(urls).acquire(name),
    "locked": try_locked,
    "once": lambda urls, name: api.once(urls, name, every=3600)(job)(),
    "leader": try_leader,
}


@pytest.mark.gate
@pytest.mark.parametrize("call", ACQUIRE_CALLS)
def test_simultaneous_acquires_have_one_winner(simulate, call):
    winners = []

    async def scenario(zones):
        for number in range(100):
            results = await asyncio.gather(
                *(ACQUIRE_CALLS[call](urls, f"job:{number}") for urls in zones.clients)
            )
            winners.append(sum(map(bool, results)))
            await asyncio.sleep(1)

    simulate(scenario)
    assert max(winners) == 1
    assert winners.count(0) <= (call != "once")


@pytest.mark.gate(whole=True)
@pytest.mark.parametrize("kind", [api.RedLock, api.ReentrantRedLock])
def test_contended_acquire_fails_in_one_round_trip_or_two_if_a_server_lost_key(simulate, kind, round_trip_ms):
    async def scenario(zones):
        async def round_trips():
            began_ns = zones.world.now
            assert not await kind(zones.clients[1], "job", 60).acquire(blocking=False)
            return round((zones.world.now - began_ns) / 1e6 / (round_trip_ms + 0.35))

        async with kind(zones.clients[0], "job", 60):
            await round_trips()
            await asyncio.sleep(1)
            assert await round_trips() == 1
            zones.servers[1].keys.clear()
            assert await round_trips() == 2

    simulate(scenario)


# Each hold_* generator holds the lock, and yields a function that keeps the lease alive between two restarts.


async def wait_for_renewal():
    await asyncio.sleep(11)


async def hold_idle(urls):
    async with api.RedLock(urls, "job"):
        yield wait_for_renewal


async def hold_by_extend(urls):
    async with api.RedLock(urls, "job") as lock:
        yield lambda: lock.extend(30)


async def hold_by_reacquire(urls):
    async with api.RedLock(urls, "job", 30) as lock:
        yield lock.reacquire


async def hold_by_reentry(urls):
    async def step():
        async with lock:
            pass

    async with api.ReentrantRedLock(urls, "job") as lock:
        yield step


async def hold_by_manager(urls):
    token = (await api.RedLock(urls).lock("job", 30_000))["token"]
    yield lambda: api.RedLock(urls).extend("job", token, 30_000)
    assert await api.RedLock(urls).unlock("job", token)


async def hold_by_locker(urls):
    token = await api.Locker(urls).acquire("job")
    yield lambda: api.Locker(urls).extend("job", token, 30)
    assert await api.Locker(urls).release("job", token)


async def hold_by_resume(urls):
    lock = api.RedLock(urls, "job", 30)
    async with lock.resume(await api.Locker(urls).acquire("job")):
        yield lock.reacquire


async def hold_as_leader(urls):
    async with api.leader(urls, "job") as me:
        assert await me.wait()
        yield wait_for_renewal
        assert me.leads


async def hold_in_job(urls, decorate=lambda urls: api.once(urls, "job", every=3600)):
    @decorate(urls)
    async def work():
        return await done.wait()

    done = asyncio.Event()
    running = asyncio.create_task(work())
    yield wait_for_renewal
    done.set()
    assert await running


def hold_in_locked_function(urls):
    return hold_in_job(urls, lambda urls: api.locked(urls, "job"))


@pytest.mark.gate(whole=True)
@pytest.mark.parametrize(
    "holder",
    [
        hold_idle,
        hold_by_extend,
        hold_by_reacquire,
        hold_by_reentry,
        hold_by_manager,
        hold_by_locker,
        hold_by_resume,
        hold_as_leader,
        hold_in_job,
        hold_in_locked_function,
    ],
)
def test_lease_survives_rolling_restart_with_data_loss(simulate, holder):
    async def scenario(zones):
        async with asynccontextmanager(holder)(zones.clients[0]) as keep_alive:
            await asyncio.sleep(2)
            for server in zones.servers * 2:
                await zones.restart_empty(server)
                assert not await api.RedLock(zones.clients[1], "job", 30).acquire(blocking=False)
                await asyncio.sleep(0.5)
                await keep_alive()
                await asyncio.sleep(0.5)
                assert all(each.get(b"job") for each in zones.servers)
            await keep_alive()

        await asyncio.sleep(1)
        assert not any(server.get(b"job") for server in zones.servers)

    simulate(scenario)
