"""The replacement for redis-py's asyncio lock when servers and networks fail."""

from __future__ import annotations

import asyncio
import functools
import threading
from types import SimpleNamespace
from typing import Any

import pytest
import redis.asyncio
import redis.asyncio.lock
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import LockError

import redbolt
from redbolt.compat import redis_py
from redbolt.local import LocalNode, LocalNodes
from tests.compat.redis_py.helpers import Counting
from tests.compat.redis_py_async.helpers import REFERENCE, Client, Make, connected, gone, in_loop, soon
from tests.support.clients import SLACK, eventually, raw
from tests.support.faults import paused, within
from tests.support.proxy import FaultProxy
from tests.support.resp import OK, error
from tests.support.scripted import ScriptedNode
from tests.support.time_checks import check_of_time

LIMIT = 0.2 * SLACK
"""Socket timeout in seconds of clients whose servers fail."""


@in_loop
async def test_a_release_that_failed_can_be_repeated(ours: Make) -> None:
    refuse = True

    def answer(argv: Any) -> bytes:
        name = argv[0].upper()
        if name in (b"CLIENT", b"HELLO", b"PING", b"SET"):
            return OK
        return error("LOADING Redis is loading the dataset in memory") if refuse else b":1\r\n"

    with ScriptedNode(answer=answer) as server:
        async with connected(server, protocol=2) as client:
            lock = ours(client, "name")
            assert await lock.acquire(token="t")
            with pytest.raises(redis.exceptions.BusyLoadingError):
                await lock.release()
            assert lock.local.token == b"t"
            refuse = False
            await lock.release()
            assert lock.local.token is None
        redbolt.close()


async def _errors(make: Make, client: Client) -> list[tuple[type, str]]:
    """Return what each call raises when the server fails."""
    lock = make(client, "name", timeout=9)
    lock.local.token = b"t"
    told = []
    for call in (
        functools.partial(lock.acquire, blocking=False), lock.locked, lock.owned,
        functools.partial(lock.extend, 1), lock.reacquire, lock.release,
    ):  # fmt: skip
        with pytest.raises(redis.exceptions.RedisError) as caught:
            await call()
        told.append((caught.type, str(caught.value).partition(" script: ")[0]))
        await client.connection_pool.disconnect()
    assert lock.local.token == b"t"
    return told


@in_loop
async def test_no_server_there(ours: Make, nodes: LocalNodes) -> None:
    nodes[0].kill()
    async with connected(nodes[0]) as client:
        told, reference = await _errors(ours, client), await _errors(REFERENCE, client)
    assert [error_type for error_type, _ in told] == [error_type for error_type, _ in reference]
    assert {error_type for error_type, _ in told} == {redis.exceptions.ConnectionError}


@pytest.mark.parametrize("password", ["", ":wrong@", "user:wrong@"])
@in_loop
async def test_the_password_is_wrong(password: str, ours: Make) -> None:
    with LocalNodes(1, password="secret") as (node,):
        async with connected(f"redis://{password}{node.host}:{node.port}", protocol=2) as client:
            told = await _errors(ours, client)
            assert told == await _errors(REFERENCE, client)
        redbolt.close()
    assert {error_type for error_type, _ in told} == {redis.exceptions.AuthenticationError}


@pytest.mark.timing
@in_loop
async def test_an_acquire_that_times_out_raises_the_redis_py_error_and_is_undone(
    ours: Make, valkey: LocalNode
) -> None:
    """No key without TTL is left when the server resumes."""
    told = []
    for make in (REFERENCE, ours):
        async with connected(valkey, socket_timeout=LIMIT) as client:
            lock = make(client, "name")
            async with lock:
                pass
            with paused(valkey):
                with within(LIMIT + 0.25 * SLACK):
                    with pytest.raises(redis.exceptions.TimeoutError) as caught:
                        await lock.acquire(blocking_timeout=1)
            told.append(caught.type)
            assert lock.local.token is None
            if make is ours:
                await soon(gone(valkey), "the try was taken back")
                assert await lock.acquire(token="again")
            raw(valkey, "DEL", "name")
    assert told[0] == told[1]


@in_loop
async def test_retries_are_those_of_the_client(
    ours: Make, nodes: LocalNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    backoff = Counting()
    monkeypatch.setattr(Counting, "computed", 0)
    async with connected(nodes[0], retry=Retry(backoff, 3)) as client:
        lock = ours(client, "name", timeout=-1)
        with pytest.raises(redis.exceptions.ResponseError):  # such errors are not retried
            await lock.acquire()
        nodes[0].kill()
        with pytest.raises(redis.exceptions.ConnectionError):
            await lock.acquire()
        assert Counting.computed == 3
        lock.local.token = b"t"
        with pytest.raises(redis.exceptions.ConnectionError):
            await lock.release()
        assert Counting.computed == 6
    assert backoff.failures == 0  # the lock does not use the back-off object of the client


@pytest.mark.timing
@pytest.mark.parametrize("token", [None, "own"])
@in_loop
async def test_client_retries_recover_an_acquire_whose_reply_was_lost(
    token: str | None, ours: Make, valkey: LocalNode
) -> None:
    """redis-py finds its own key in this case, and waits for itself."""
    with FaultProxy(valkey) as proxy:
        async with connected(proxy, socket_timeout=LIMIT, retry=Retry(NoBackoff(), 100)) as client:
            lock = ours(client, "name", sleep=0.01)
            async with lock:
                pass
            proxy.drop_reply("SET", "reset")
            healing = asyncio.create_task(asyncio.to_thread(_heal_later, proxy))
            with check_of_time():
                assert await lock.acquire(blocking_timeout=5 * SLACK, token=token)
                await healing
                assert proxy.replies_lost == 1
            assert raw(valkey, "GET", "name") == lock.local.token
            await lock.release()
            assert gone(valkey)()
        redbolt.close()


def _heal_later(proxy: FaultProxy) -> None:
    eventually(lambda: proxy.replies_lost, 5, "the reply was lost")
    proxy.heal()


@in_loop
async def test_client_retries_last_until_the_server_has_restarted(ours: Make, valkeys: LocalNodes) -> None:
    """The retries last until the server is back, although this client has no back-off."""
    async with connected(valkeys[0], retry=Retry(NoBackoff(), 200)) as client:
        lock = ours(client, "name")
        async with lock:
            pass
        valkeys[0].kill()
        starting = threading.Timer(0.1, valkeys[0].start, kwargs={"empty": True})
        starting.start()
        assert await lock.acquire()
        await asyncio.to_thread(starting.join)
        await lock.release()


@pytest.mark.timing
@in_loop
async def test_an_own_token_waits_for_its_late_answers(ours: Make, valkey: LocalNode) -> None:
    async with connected(valkey, socket_timeout=LIMIT) as client:
        lock = ours(client, "name")
        async with lock:
            pass
        with paused(valkey):
            with pytest.raises(redis.exceptions.TimeoutError):
                await lock.acquire(token="own")
        assert await lock.acquire(token="own")
        assert await lock.owned()
        await lock.release()


@in_loop
async def test_two_loops_with_one_token(ours: Make, valkey: LocalNode) -> None:
    """A write during another thread's pending request has the same effect as one after it."""
    async with connected(valkey) as client:
        lock = ours(client, "name", timeout=20, thread_local=False)
        await lock.acquire()
        await lock.extend(0)  # loads the script into the server
        results: list[object] = []
        with paused(valkey):
            first = asyncio.create_task(lock.do_extend(5, False))
            await asyncio.sleep(0.01)
            thread = threading.Thread(target=lambda: results.append(asyncio.run(_extended(lock))))
            thread.start()
            await asyncio.sleep(0.05)
        assert await first
        await asyncio.to_thread(thread.join, 10 * SLACK)
        assert results == [True]
        assert 25_000 < raw(valkey, "PTTL", "name") <= 30_000
        await lock.release()


async def _extended(lock: Any) -> object:
    return await lock.extend(5)


def test_local_is_shared_or_not() -> None:
    client = redis.asyncio.Redis()
    assert isinstance(redis_py.AsyncLock(client, "name").local, threading.local)
    assert isinstance(redis_py.AsyncLock(client, "name", thread_local=False).local, SimpleNamespace)


def test_an_acquire_whose_event_loop_has_ended_leaves_no_key(ours: Make, valkey: LocalNode) -> None:
    """The event loop ends during the acquire."""
    lock = ours(redis.asyncio.Redis.from_url(valkey.url), "name")

    async def begin() -> Any:
        await lock.locked()
        acquiring = lock.acquire()
        with paused(valkey):
            acquiring.send(None)  # like a task that does not continue
        return acquiring

    acquiring = asyncio.run(begin())
    acquiring.close()
    redbolt.close()
    eventually(gone(valkey), 5, "nothing is left")
    with pytest.raises(LockError):
        asyncio.run(lock.release())
