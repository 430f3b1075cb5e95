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
from tests.support.clients import LONG_NODE_TIMEOUT, SLACK, raw
from tests.support.deployments import LOCK_TYPES, NAME, command_calls
from tests.support.event_loops import eventually_async, run_loop_iterations
from tests.support.monitor import Monitor
from tests.support.tasks import NODE_TIMEOUT, AnyLock, AsyncDeployment, ProxiedAsyncDeployment, in_tasks
from tests.support.timing_checks import TimingFailure, timing_check
from tests.support.waiters import assert_no_keys_left


@pytest.fixture(params=LOCK_TYPES)
def proxied(
    request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes
) -> Iterator[ProxiedAsyncDeployment]:
    """A deployment of each lock type, behind proxies that can simulate an outage."""
    with ProxiedAsyncDeployment(request.param, engine_kind, list(valkeys)) as made:
        yield made


@in_tasks
async def test_locks_accept_a_redis_py_asyncio_client(engine_kind: str, valkey: LocalNode) -> None:
    client = redis.asyncio.Redis.from_url(valkey.url, socket_timeout=NODE_TIMEOUT)
    async with (
        Lock(client, NAME, 10, engine=engine_kind),
        RedLock([client], "other", 10, engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT),
    ):
        assert sorted(raw(valkey, "KEYS", "*")) == [NAME.encode(), b"other"]
    assert await Locker(client, engine=engine_kind).acquire("third") is not None
    await client.aclose()


# ---- errors ----


@pytest.mark.slow
@in_tasks
async def test_calls_raise_while_the_nodes_are_unreachable_and_release_can_be_retried(
    proxied: ProxiedAsyncDeployment, loop_kind: str
) -> None:
    lock, other = proxied.lock(), proxied.lock("other")
    await lock.acquire()
    proxied.disconnect()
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
    proxied.clear_faults()
    await _retry_release(lock)
    assert_no_keys_left(proxied.servers)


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
    raise TimingFailure("the release is not confirmed")


@pytest.mark.slow
@pytest.mark.timing
@in_tasks
async def test_a_release_is_confirmed_soon_after_an_outage(engine_kind: str, valkeys: LocalNodes) -> None:
    """The retried release must not time out behind the background undo of the failed release."""
    took = []
    for _ in range(3):
        with ProxiedAsyncDeployment("Lock", engine_kind, list(valkeys)) as proxied:
            lock = proxied.lock()
            await lock.acquire()
            proxied.disconnect()
            with pytest.raises(NodesUnavailable):
                await lock.owned()
            with pytest.raises(ReleaseUnconfirmed):
                await lock.release()
            proxied.clear_faults()
            await asyncio.sleep(0.02)
            started = time.monotonic()
            await _retry_release(lock)
            took.append(time.monotonic() - started)
    with timing_check():
        assert min(took) < 0.5 * SLACK


@pytest.mark.timing
@in_tasks
async def test_release_raises_release_unconfirmed_when_the_node_timeout_expires(
    proxied: ProxiedAsyncDeployment, clock: Callable[[float], None]
) -> None:
    """Advancing the library's clock expires the node timeout without any real wait."""
    lock = proxied.lock(timeout=60)
    await lock.acquire()
    proxied.hold()
    releasing = asyncio.create_task(lock.release())
    await run_loop_iterations()
    started = time.monotonic()
    clock(NODE_TIMEOUT + 1)
    with pytest.raises(ReleaseUnconfirmed):
        await releasing
    with timing_check():
        assert time.monotonic() - started < 0.7 * SLACK, (
            "the release did not time out promptly after the clock jumped"
        )
    proxied.clear_faults()
    await _retry_release(lock)
    assert_no_keys_left(proxied.servers)


@in_tasks
async def test_wrong_password_raises_setup_error(engine_kind: str, valkeys: LocalNodes) -> None:
    """Even a blocking acquire fails immediately, because retrying cannot fix a wrong password."""
    for lock_type in LOCK_TYPES:
        servers = list(valkeys)[: LOCK_TYPES[lock_type]]
        urls = [server.url.replace("//", "//:wrong@") for server in servers]
        with AsyncDeployment(lock_type, engine_kind, servers, urls) as async_deployment:
            lock = async_deployment.lock()
            for call in (lock.acquire, lock.locked):
                with pytest.raises(SetupError, match="the server setup does not allow it"):
                    await call()


# ---- Locker: locks by key and token ----


@in_tasks
async def test_locker_makes_at_most_retry_times_attempts(engine_kind: str, valkey: LocalNode) -> None:
    locker = Locker(valkey.url, node_timeout=NODE_TIMEOUT, engine=engine_kind)
    raw(valkey, "SET", "key", "text")
    for times in (1, 3):
        with Monitor(valkey) as monitor:
            assert await locker.acquire("key", 10, retry_times=times, retry_delay=0.001) is None
            assert [argv[0] for argv in monitor.seen()].count("SET") == times
    before = command_calls(valkey, "SET")
    acquiring = asyncio.create_task(locker.acquire("key", 10, retry_times=10_000, retry_delay=0.005))
    await eventually_async(lambda: command_calls(valkey, "SET") > before)
    raw(valkey, "DEL", "key")
    assert await acquiring is not None
