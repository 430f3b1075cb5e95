"""Requests of one loop iteration share a WAIT command. No write counts as replicated without a later WAIT."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Iterator

import pytest

import redbolt
from redbolt import NodesUnavailable, OutcomeUnknown
from redbolt.asyncio import Lock, Stock
from redbolt.local import LocalNodes
from tests.support.clients import eventually, raw
from tests.support.proxy import FaultProxy
from tests.support.tls import Certificate, TlsProxy

TASKS = 50
ONE_REPLICA = {"replicas": 1, "replica_timeout": 10, "node_timeout": 10}
TOO_MANY_REPLICAS = {"replicas": 2, "replica_timeout": 0.05, "node_timeout": 10}
NO_REPLICAS = {"replicas": 0, "node_timeout": 10}
READONLY = "READONLY You can't write against a read only replica."


@pytest.fixture(scope="module")
def servers() -> Iterator[LocalNodes]:
    """A primary, and a replica that follows it."""
    with LocalNodes(2, config=("--repl-diskless-sync-delay", "0")) as nodes:
        primary, replica = nodes
        raw(replica, "REPLICAOF", primary.host, primary.port)
        eventually(lambda: raw(replica, "INFO", "replication")["master_link_status"] == "up", 20)
        yield nodes
        redbolt.close()


@pytest.fixture
def primary(servers):
    """The flushed primary. The replica is resumed after the test, in case the test paused it."""
    raw(servers[0], "FLUSHALL")
    yield servers[0]
    servers[1].resume()
    eventually(lambda: raw(servers[0], "WAIT", 1, 100) == 1, 10)


class WaitCounter:
    """Counts the WAITs that a server has received since this object was created."""

    def __init__(self, server):
        self._server = server
        raw(server, "CONFIG", "RESETSTAT")

    @property
    def count(self):
        return raw(self._server, "INFO", "commandstats").get("cmdstat_wait", {"calls": 0})["calls"]


def locks(url, engine, options, prefix="lock", count=TASKS):
    return [Lock(url, f"{prefix}-{number}", 30, engine=engine, **options) for number in range(count)]


async def connect(url, engine, options=ONE_REPLICA):
    """Open the loop's connection for these options, so that later requests do not have to wait for it."""
    await acquire_all(locks(url, engine, options, f"first-{uuid.uuid4()}", 2))


async def acquire_all(some_locks):
    """Try each lock once, in one loop iteration. Return True, False or the error's type for each."""
    attempts = [lock.acquire(blocking=False) for lock in some_locks]
    results = await asyncio.gather(*attempts, return_exceptions=True)
    return [result if isinstance(result, bool) else type(result) for result in results]


async def make_stock(url, engine):
    """Return a stock of about 1000 chairs, with its scripts already in the server's cache."""
    stock = Stock(url, engine=engine, **ONE_REPLICA)
    await stock.add({"chair": 1000})
    await asyncio.gather(stock.take({"chair": 1}), stock.take({"chair": 1}))
    return stock


async def buy_all(stock):
    sales = [stock.take({"chair": 1}, id=f"order-{number}") for number in range(TASKS)]
    return await asyncio.gather(*sales, return_exceptions=True)


def errors_in(results):
    return [type(result) for result in results if isinstance(result, BaseException)]


@pytest.mark.parametrize("fence", [False, True])
def test_concurrent_acquires_share_one_wait_command(servers, primary, engine_kind, fence):
    async def main():
        await connect(primary.url, engine_kind)
        wanted = locks(primary.url, engine_kind, {**ONE_REPLICA, "fence": fence})
        waits = WaitCounter(primary)

        assert await acquire_all(wanted) == [True] * TASKS
        assert waits.count == 1
        assert raw(servers[1], "EXISTS", *[f"lock-{number}" for number in range(TASKS)]) == TASKS

    asyncio.run(main())


def test_concurrent_stock_takes_share_one_wait_command(primary, engine_kind):
    async def main():
        stock = await make_stock(primary.url, engine_kind)
        waits = WaitCounter(primary)

        assert errors_in(await buy_all(stock)) == []
        assert waits.count == 1

    asyncio.run(main())


def test_concurrent_transactions_share_their_wait_commands(servers, primary, engine_kind):
    async def write(lock, key, barrier):
        async with lock.transaction(key) as tx:
            tx[key] = 1
            await barrier.wait()

    async def write_all(prefix):
        keys = [f"{prefix}-{number}" for number in range(TASKS)]
        barrier = asyncio.Barrier(TASKS)
        wanted = locks(primary.url, engine_kind, ONE_REPLICA)
        await asyncio.gather(*[write(lock, key, barrier) for lock, key in zip(wanted, keys, strict=True)])
        return keys

    async def main():
        await write_all("first")
        waits = WaitCounter(primary)

        keys = await write_all("key")

        assert waits.count == 2  # one WAIT for all acquires, and one for all commits
        assert raw(servers[1], "EXISTS", *keys) == TASKS

    asyncio.run(main())


def test_requests_with_different_replica_options_get_separate_wait_commands(primary, engine_kind):
    async def main():
        kinds = [ONE_REPLICA, TOO_MANY_REPLICAS, NO_REPLICAS, {**ONE_REPLICA, "replica_timeout": 9}]
        for options in kinds:
            await connect(primary.url, engine_kind, options)
        mixed = [Lock(primary.url, f"lock-{n}", 30, engine=engine_kind, **kinds[n % 4]) for n in range(20)]
        waits = WaitCounter(primary)

        assert await acquire_all(mixed) == [True, NodesUnavailable, True, True] * 5
        assert waits.count == 3

    asyncio.run(main())


def test_wait_with_too_few_replicas_fails_all_requests_that_share_it(servers, primary, engine_kind):
    async def main():
        options = {**ONE_REPLICA, "replica_timeout": 0.05}
        await connect(primary.url, engine_kind, options)
        short_timeout_locks = locks(primary.url, engine_kind, options)
        servers[1].pause()
        waits = WaitCounter(primary)

        assert await acquire_all(short_timeout_locks) == [NodesUnavailable] * TASKS
        assert waits.count == 1

    asyncio.run(main())
    eventually(lambda: raw(primary, "KEYS", "lock-*") == [], 10)


@pytest.mark.parametrize("cancelled", [0, TASKS - 1])
def test_cancelling_one_request_does_not_cancel_the_shared_wait_command(primary, engine_kind, cancelled):
    async def main():
        await connect(primary.url, engine_kind)
        wanted = locks(primary.url, engine_kind, ONE_REPLICA)
        waits = WaitCounter(primary)

        tasks = [asyncio.ensure_future(lock.acquire(blocking=False)) for lock in wanted]
        await asyncio.sleep(0)
        tasks.pop(cancelled).cancel()

        assert await asyncio.gather(*tasks) == [True] * (TASKS - 1)
        assert waits.count == 1
        eventually(lambda: not raw(primary, "EXISTS", f"lock-{cancelled}"), 10)

    asyncio.run(main())


def test_script_resent_after_noscript_needs_a_new_wait_command(servers, primary, engine_kind):
    """The first WAIT succeeds only because the scripts got NOSCRIPT and wrote nothing; it must not count."""

    async def main():
        await make_stock(primary.url, engine_kind)
        stock = Stock(primary.url, engine=engine_kind, **{**ONE_REPLICA, "replica_timeout": 0.05})
        raw(primary, "SCRIPT", "FLUSH")
        eventually(lambda: raw(primary, "WAIT", 1, 100) == 1, 10)
        servers[1].pause()

        assert errors_in(await buy_all(stock)) == [OutcomeUnknown] * TASKS

    asyncio.run(main())


def test_request_resent_on_another_connection_needs_a_new_wait_command(primary, engine_kind):
    """After READONLY the attempt is resent. The reply to the first WAIT must not confirm the second write."""

    async def main(proxy):
        [lock] = locks(proxy.url, engine_kind, TOO_MANY_REPLICAS, count=1)
        await lock.locked()  # connects; a failed write would leave replies on their way
        raw(primary, "SET", "lock-0", "another holder")  # so that the first send writes nothing
        proxy.replace_reply(READONLY)
        waits = WaitCounter(primary)

        attempt = asyncio.ensure_future(acquire_all([lock]))
        while not (proxy.replies_lost or attempt.done()):
            await asyncio.sleep(0)
        raw(primary, "DEL", "lock-0")

        assert await attempt == [NodesUnavailable]
        assert waits.count == 2

    with FaultProxy(primary) as proxy:
        asyncio.run(main(proxy))


@pytest.mark.optional  # needs the openssl command
def test_wait_command_is_shared_over_tls(primary, engine_kind, tmp_path):
    async def main(url):
        await connect(url, engine_kind)
        waits = WaitCounter(primary)

        assert await acquire_all(locks(url, engine_kind, ONE_REPLICA)) == [True] * TASKS
        assert waits.count == 1

    with TlsProxy(primary, Certificate(tmp_path)) as front:
        asyncio.run(main(f"rediss://{front.host}:{front.port}?ssl_ca_certs={front.ca}"))
