"""When a server is at `maxclients`, calls, releases and renewals share the process's open connections."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import redbolt
import redbolt.asyncio
from redbolt._redis.engine.contract import NO_FREE_CONNECTION_ERROR
from redbolt._redis.protocol.commands import EXISTS
from redbolt._redis.protocol.quorum import FAULT, NO
from redbolt.local import LocalNodes
from tests.support.client_limit import client_limit
from tests.support.clients import eventually, raw
from tests.support.requests import InBackground, attempt, causes, node_votes, send_request

LONG_TIMEOUT = {"node_timeout": 20}


@pytest.fixture(params=["plain", "login", pytest.param("TLS", marks=pytest.mark.optional)])
def url(request, engine_kind, monkeypatch):
    """A server URL. Without credentials, a command is already in flight when the connection is rejected."""
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    options = {"tls": True, "server": "redis-server"} if request.param == "TLS" else {}
    with LocalNodes(**options) as (node,):
        raw(node, "ACL", "SETUSER", "shop", "on", ">secret", "~*", "&*", "+@all")
        if request.param == "TLS":
            yield f"rediss://localhost:{node.tls_port}?ssl_ca_certs={node._certificate[0]}"
        else:
            yield node.url if request.param == "plain" else node.url.replace("//", "//shop:secret@")
        redbolt.close()


def rejected_connections(admin):
    return admin.info("stats")["rejected_connections"]


def await_renewal(admin):
    """Wait until the 3-second lease of "name" is renewed."""
    admin.persist("name")
    eventually(lambda: 0 < admin.pttl("name") <= 3000)


def sell_under_locks(url, should_continue, **options):
    """Let 40 threads lock and sell, and check the stock."""
    stock = redbolt.Stock(url, **options)

    def work(number):
        sold = 0
        while should_continue(sold):
            with redbolt.Lock(url, f"lock:{number % 30}", **options):
                stock.take({"ticket": 1})
            sold += 1
        return sold

    stock.add({"ticket": 10**9})
    with ThreadPoolExecutor(40) as threads:
        sold = sum(threads.map(work, range(40)))
    assert stock.available("ticket") == 10**9 - sold


def test_threads_share_the_connections_that_maxclients_allows(url):
    with client_limit(url, 3) as admin:
        sell_under_locks(url, lambda sold: sold < 5 or not rejected_connections(admin), **LONG_TIMEOUT)


@pytest.mark.timing
def test_a_minute_of_sales_on_three_connections_loses_no_lease(url):
    end = time.monotonic() + 60
    with client_limit(url, 3) as admin, redbolt.Lock(url, "name"):
        sell_under_locks(url, lambda sold: time.monotonic() < end)
        assert 0 < rejected_connections(admin) < 500


def test_a_lease_is_renewed_on_the_only_connection(url):
    lock = redbolt.Lock(url, "name", 3, renew=True, node_timeout=1)
    assert not redbolt.Lock(url, "name", **LONG_TIMEOUT).locked()
    with client_limit(url) as admin:
        with lock:
            await_renewal(admin)
        assert rejected_connections(admin)
        assert not admin.exists("name")


@pytest.mark.gate
@pytest.mark.slow
@pytest.mark.parametrize("state", ["blocked", "idle", "busy"])
def test_a_lease_is_renewed_on_the_connection_of_an_event_loop(url, state):
    async def keep_sending(renewed):
        while not renewed.done():
            await redbolt.asyncio.Lock(url, "other", **LONG_TIMEOUT).locked()

    async def main():
        lock = redbolt.asyncio.Lock(url, "name", 3, renew=True, node_timeout=1)
        assert not await redbolt.asyncio.Lock(url, "name", **LONG_TIMEOUT).locked()
        with client_limit(url) as admin:
            async with lock:
                renewed = asyncio.get_running_loop().run_in_executor(None, await_renewal, admin)
                if state == "blocked":
                    await_renewal(admin)
                await asyncio.gather(renewed, *(keep_sending(renewed) for _ in range(50 * (state == "busy"))))
            assert not admin.exists("name")

    asyncio.run(main())


@pytest.mark.heavy
def test_threads_and_busy_event_loops_share_one_connection(url):
    async def use(name):
        for _ in range(10):
            async with redbolt.asyncio.Lock(url, name, **LONG_TIMEOUT):
                pass

    async def main(loop_name):
        await asyncio.gather(*(use(f"{loop_name}:{number}") for number in range(10)))

    assert not redbolt.Lock(url, "name").locked()
    with client_limit(url):
        loops = [InBackground(lambda name=name: asyncio.run(main(name))) for name in "ab"]
        sell_under_locks(url, lambda sold: sold < 2, **LONG_TIMEOUT)
        for loop in loops:
            loop.result(30)
        assert not redbolt.Lock(url, "name").locked()


@pytest.mark.heavy
def test_stock_take_without_a_free_connection_fails_with_a_known_outcome(url):
    with client_limit(url), pytest.raises(redbolt.NodesUnavailable, match="max number of clients") as caught:
        redbolt.Stock(url).take({"ticket": 1})
    assert not isinstance(caught.value, redbolt.OutcomeUnknown)


@pytest.mark.heavy
def test_timeout_while_waiting_for_a_connection_names_the_client_limit(url, engine_of):
    engine = engine_of(url)
    send_request(engine, EXISTS)
    with client_limit(url) as admin:
        admin.client_pause(30_000, all=False)
        held = InBackground(lambda: attempt(engine, limit=30))
        eventually(lambda: admin.info("clients")["blocked_clients"])

        eventually(
            lambda: causes(send_request(engine, EXISTS, limit=0.2))[0].startswith(NO_FREE_CONNECTION_ERROR)
        )
        admin.client_unpause()
        assert node_votes(held.result()) != [FAULT]


@pytest.mark.heavy
def test_new_connections_are_opened_after_maxclients_is_raised(url, engine_of, clock):
    engine = engine_of(url)
    send_request(engine, EXISTS)
    with client_limit(url) as admin:
        admin.client_pause(30_000, all=False)
        held = InBackground(lambda: attempt(engine, limit=30))
        eventually(lambda: admin.info("clients")["blocked_clients"])
        assert node_votes(send_request(engine, EXISTS, limit=0.2)) == [FAULT]

        admin.config_set("maxclients", 100)
        clock(2)
        eventually(lambda: node_votes(send_request(engine, EXISTS, limit=0.2)) == [NO])
        admin.client_unpause()
        held.result()
