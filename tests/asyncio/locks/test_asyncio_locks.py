"""The locks for tasks with their own clients, and with servers that fail."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator

import pytest
import redis.asyncio

import redbolt
from redbolt import (
    NodesUnavailable,
    ReleaseUnconfirmed,
    SetupError,
)
from redbolt.asyncio import Lock, Locker, RedLock
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import PATIENT, SLACK, raw
from tests.support.event_loops import soon, turns
from tests.support.monitor import Monitor
from tests.support.tasks import LIMIT, AnyLock, Cut, Tasks, in_tasks
from tests.support.time_checks import Late, check_of_time
from tests.support.waiters import nothing_left
from tests.support.waiting import LOCK_TYPES, NAME, calls


@pytest.fixture(params=LOCK_TYPES)
def cut(request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes) -> Iterator[Cut]:
    """The servers of a lock, for each API class, which can be disconnected."""
    with Cut(request.param, engine_kind, list(valkeys)) as made:
        yield made


@in_tasks
async def test_a_client_of_redis_py_for_asyncio(engine_kind: str, valkey: LocalNode) -> None:
    client = redis.asyncio.Redis.from_url(valkey.url, socket_timeout=LIMIT)
    async with (
        Lock(client, NAME, 10, engine=engine_kind),
        RedLock([client], "other", 10, engine=engine_kind, node_timeout=PATIENT),
    ):
        assert sorted(raw(valkey, "KEYS", "*")) == [NAME.encode(), b"other"]
    assert await Locker(client, engine=engine_kind).acquire("third") is not None
    await client.aclose()


# ---- errors ----


@pytest.mark.slow
@in_tasks
async def test_nodes_that_cannot_be_reached(cut: Cut, loop_kind: str) -> None:
    lock, other = cut.lock(), cut.lock("other")
    await lock.acquire()
    cut.cut()
    addresses = {redbolt.Node.from_url(url).address for url in cut.urls}
    for call in (
        lambda: other.acquire(blocking=False),
        lambda: other.acquire(blocking_timeout=0.1),
        lock.owned,
        lock.locked,
        lock.reacquire,
        lambda: lock.extend(1),
    ):
        with pytest.raises(NodesUnavailable) as caught:
            await call()
        assert set(caught.value.causes) <= addresses
        assert caught.value.causes
    assert lock.held
    with pytest.raises(ReleaseUnconfirmed, match="it can be tried again"):
        await lock.release()
    assert not lock.held
    cut.heal()
    await _released(lock)
    nothing_left(cut.servers)


async def _released(lock: AnyLock) -> None:
    """Release again until the nodes answer: they may be backing off."""

    async def tried() -> bool:
        try:
            await lock.release()
        except ReleaseUnconfirmed:
            return False
        return True

    for _ in range(int(100 * SLACK)):
        if await tried():
            return
        await asyncio.sleep(0.02)
    raise Late("the release is not confirmed")


@pytest.mark.slow
@pytest.mark.timing
@in_tasks
async def test_a_release_is_confirmed_soon_after_an_outage(engine_kind: str, valkeys: LocalNodes) -> None:
    """The pending undo is under way already, and the release does not wait for its reply in vain."""
    took = []
    for _ in range(3):
        with Cut("Lock", engine_kind, list(valkeys)) as cut:
            lock = cut.lock()
            await lock.acquire()
            cut.cut()
            with pytest.raises(NodesUnavailable):
                await lock.owned()
            with pytest.raises(ReleaseUnconfirmed):
                await lock.release()
            cut.heal()
            await asyncio.sleep(0.02)
            started = time.monotonic()
            await _released(lock)
            took.append(time.monotonic() - started)
    with check_of_time():
        assert min(took) < 0.5 * SLACK


@pytest.mark.timing
@in_tasks
async def test_nodes_that_do_not_answer(cut: Cut, clock: Callable[[float], None]) -> None:
    """The node timeout follows the clock of the library."""
    lock = cut.lock(timeout=60)
    await lock.acquire()
    cut.hold()
    releasing = asyncio.create_task(lock.release())
    await turns()
    started = time.monotonic()
    clock(LIMIT + 1)
    with pytest.raises(ReleaseUnconfirmed):
        await releasing
    with check_of_time():
        assert time.monotonic() - started < 0.7 * SLACK, (
            "at once, and not when the loop looks at the clock anyway"
        )
    cut.heal()
    await _released(lock)
    nothing_left(cut.servers)


@in_tasks
async def test_servers_that_are_not_set_up_for_it(engine_kind: str, valkeys: LocalNodes) -> None:
    """A wrong password is an error at once: waiting does not help."""
    for lock_type in LOCK_TYPES:
        servers = list(valkeys)[: LOCK_TYPES[lock_type]]
        urls = [server.url.replace("//", "//:wrong@") for server in servers]
        with Tasks(lock_type, engine_kind, servers, urls) as for_tasks:
            lock = for_tasks.lock()
            for call in (lock.acquire, lock.locked):
                with pytest.raises(SetupError, match="the server setup does not allow it"):
                    await call()


# ---- locks by key ----


@in_tasks
async def test_a_locker_tries_so_often(engine_kind: str, valkey: LocalNode) -> None:
    locker = Locker(valkey.url, node_timeout=LIMIT, engine=engine_kind)
    raw(valkey, "SET", "key", "text")
    for times in (1, 3):
        with Monitor(valkey) as monitor:
            assert await locker.acquire("key", 10, retry_times=times, retry_delay=0.001) is None
            assert [argv[0] for argv in monitor.seen()].count("SET") == times
    before = calls(valkey, "SET")
    acquiring = asyncio.create_task(locker.acquire("key", 10, retry_times=10_000, retry_delay=0.005))
    await soon(lambda: calls(valkey, "SET") > before)
    raw(valkey, "DEL", "key")
    assert await acquiring is not None
