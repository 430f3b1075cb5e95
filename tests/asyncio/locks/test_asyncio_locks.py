"""asyncio locks with asyncio clients, and with servers that fail."""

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
def proxied(request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes) -> Iterator[Cut]:
    """The servers of a lock, for each API class, which can be disconnected."""
    with Cut(request.param, engine_kind, list(valkeys)) as made:
        yield made


@in_tasks
async def test_locks_accept_a_redis_py_asyncio_client(engine_kind: str, valkey: LocalNode) -> None:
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
async def test_calls_raise_while_the_nodes_are_unreachable_and_release_can_be_retried(
    proxied: Cut, loop_kind: str
) -> None:
    lock, other = proxied.lock(), proxied.lock("other")
    await lock.acquire()
    proxied.cut()
    addresses = {redbolt.Node.from_url(url).address for url in proxied.urls}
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
    proxied.heal()
    await _retry_release(lock)
    nothing_left(proxied.servers)


async def _retry_release(lock: AnyLock) -> None:
    """Retry the release until it is confirmed, because reconnects may still be backing off."""

    async def try_release() -> bool:
        try:
            await lock.release()
        except ReleaseUnconfirmed:
            return False
        return True

    for _ in range(int(100 * SLACK)):
        if await try_release():
            return
        await asyncio.sleep(0.02)
    raise Late("the release is not confirmed")


@pytest.mark.slow
@pytest.mark.timing
@in_tasks
async def test_a_release_is_confirmed_soon_after_an_outage(engine_kind: str, valkeys: LocalNodes) -> None:
    """The background undo is already in flight, and the release does not time out waiting for its reply."""
    took = []
    for _ in range(3):
        with Cut("Lock", engine_kind, list(valkeys)) as proxied:
            lock = proxied.lock()
            await lock.acquire()
            proxied.cut()
            with pytest.raises(NodesUnavailable):
                await lock.owned()
            with pytest.raises(ReleaseUnconfirmed):
                await lock.release()
            proxied.heal()
            await asyncio.sleep(0.02)
            started = time.monotonic()
            await _retry_release(lock)
            took.append(time.monotonic() - started)
    with check_of_time():
        assert min(took) < 0.5 * SLACK


@pytest.mark.timing
@in_tasks
async def test_release_raises_release_unconfirmed_when_the_node_timeout_expires(
    proxied: Cut, clock: Callable[[float], None]
) -> None:
    """The node timeout follows the clock of the library."""
    lock = proxied.lock(timeout=60)
    await lock.acquire()
    proxied.hold()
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
    proxied.heal()
    await _retry_release(lock)
    nothing_left(proxied.servers)


@in_tasks
async def test_wrong_password_raises_setup_error(engine_kind: str, valkeys: LocalNodes) -> None:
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
async def test_locker_makes_at_most_retry_times_attempts(engine_kind: str, valkey: LocalNode) -> None:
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
