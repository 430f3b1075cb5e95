"""After `install()`, one connection sends beside a limited pool, and one listens."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest import mock

import pytest
import redis
import redis.asyncio
from redis.backoff import NoBackoff

from redbolt._base import process
from redbolt.compat.redis_py._methods import Replacements, _PatchedThreadSender
from redbolt.compat.redis_py._pools import state_of
from tests.compat.test_pause import LONG, is_listening
from tests.support.clients import eventually, raw


@pytest.fixture
def way():
    return "install"


@pytest.fixture
def api():
    return "threads"


@contextmanager
def occupied(client):
    """As if another thread were sending on the one connection. Yields its sender."""
    with client.lock("other", 50) as other:
        pass
    state = state_of(client)
    with mock.patch.multiple(state, slots=[], last_slot_owner=other.local._redbolt_sender):
        yield state.last_slot_owner


@pytest.mark.parametrize(
    ("kind", "limit", "is_limited"),
    [
        (redis.ConnectionPool, None, False),
        (redis.ConnectionPool, 1, True),
        (redis.ConnectionPool, 500, True),
        (redis.BlockingConnectionPool, 100, True),
    ],
)
def test_only_the_default_is_no_limit(valkey, kind, limit, is_limited):
    client = redis.Redis(connection_pool=kind.from_url(valkey.url, max_connections=limit))
    assert (len(state_of(client).slots) == 1) == is_limited


def test_it_opens_two_connections(side, proxy):
    pool = redis.BlockingConnectionPool.from_url(proxy.url, max_connections=8)
    client = side.keep(redis.Redis(connection_pool=pool))
    side.lock_class()
    holders = {}

    def work(number):
        for _ in range(10):
            with client.lock(f"name:{number % 4}", 50, sleep=0.01):
                assert holders.setdefault(number % 4, number) == number
                client.ping()
                del holders[number % 4]

    with ThreadPoolExecutor(12) as threads:
        list(threads.map(work, range(12)))
    assert 1 <= proxy.open_connections - len(pool._connections) <= 2


def test_a_waiter_is_woken_although_the_client_has_sent_its_attempt(side, valkey, background):
    raw(valkey, "SET", "name", "taken")
    client = side.connect(valkey, max_connections=5)
    lock = side.ours(client, "name", 50, sleep=LONG, thread_local=False)
    with occupied(client):
        waiting = background.submit(lock.acquire)
        eventually(is_listening)
        raw(valkey, "DEL", "name")
        assert waiting.result(10)
    assert client.connection_pool._available_connections
    lock.release()


def test_the_client_never_sets_a_token_whose_undo_is_pending(side, valkey):
    client = side.connect(valkey, max_connections=5)
    lock = side.ours(client, "name", 50)
    with (
        occupied(client) as last_slot_owner,
        mock.patch.object(last_slot_owner, "_lock_engine", mock.Mock(pending={b"mine"}.__contains__)),
        mock.patch.object(Replacements, "_sender_for", return_value=last_slot_owner),
        mock.patch.object(_PatchedThreadSender, "_send_attempt", side_effect=LookupError),
        pytest.raises(LookupError),
    ):
        lock.acquire(token="mine")
    assert not raw(valkey, "EXISTS", "name")


def test_a_forked_child_gets_the_slot_of_a_thread_that_it_lacks(side, valkey):
    client = side.connect(valkey, max_connections=5)
    lock = side.ours(client, "name", 50)
    with occupied(client):
        state_of(client).generation = process.generation - 1
        with lock:
            pass
    assert not client.connection_pool._available_connections


@pytest.mark.every_case
@pytest.mark.parametrize("api", ["threads", "tasks"])
@pytest.mark.parametrize("first", ["acquire", "reacquire", "owned", "release"])
def test_the_client_sends_if_the_server_has_no_room(side, valkey, first):
    client = side.connect(valkey, max_connections=5)
    side.do(client.ping())
    lock = side.theirs(client, "name", 50)
    assert first == "acquire" or lock.acquire()
    side.lock_class()
    with redis.Redis.from_url(valkey.url) as admin:
        before = admin.config_get("maxclients")["maxclients"]
        admin.config_set("maxclients", 1)
        try:
            if first != "release":
                assert getattr(lock, first)()
            lock.release()
            assert not admin.exists("name")
        finally:
            admin.config_set("maxclients", before)


@pytest.mark.parametrize("api", ["tasks"])
def test_tasks_that_retry_together_stay_within_the_limit(side, proxy, valkey):
    retry = redis.asyncio.retry.Retry(NoBackoff(), 2)
    pool = redis.asyncio.BlockingConnectionPool.from_url(proxy.url, max_connections=3, retry=retry)
    client = redis.asyncio.Redis(connection_pool=pool)
    side.lock_class()

    async def main():
        locks = [client.lock(f"name:{number}", 50) for number in range(30)]
        assert all(await asyncio.gather(*(lock.acquire() for lock in locks)))
        raw(valkey, "CONFIG", "RESETSTAT")
        proxy.drop_reply(then="reset")
        assert all(await asyncio.gather(*(lock.reacquire() for lock in locks)))
        await pool.disconnect()

    side.do(main())
    assert proxy.replies_lost == 1
    assert raw(valkey, "INFO", "stats")["total_connections_received"] <= 3 + 2 + 1
