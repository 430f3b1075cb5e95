"""200 simultaneous buyers want 50 items from each web recipe, on gunicorn or uvicorn with default pools.

Each sale is recorded with its buyer, in PostgreSQL or on a second server, which the faults do not touch.
"""

import asyncio
import os
import socket
import subprocess
import sys
from collections import Counter
from contextlib import closing, contextmanager
from functools import partial

import pytest

import redbolt
import redbolt.sql
from redbolt.local import LocalNodes
from tests.long.flash_sale import shops
from tests.long.flash_sale.shops import STOCK
from tests.support.clients import SLACK, eventually, raw
from tests.support.databases import postgresql  # noqa: F401
from tests.support.docs import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.optional]
BUYERS = 200
EARLY_BUYERS, SALES_BEFORE_FAULT = 30, 10  # the other buyers arrive during the fault
NO_SALE_STATUSES = {409, 410, 429, 503}
BLOCKING_TIMEOUT = 8 * SLACK  # replaces the recipes' two seconds, which a busy test machine can use up
SCHEMA = (
    "DROP TABLE IF EXISTS items, orders",
    f"CREATE TABLE items AS SELECT 'chair' AS sku, {STOCK} AS available",
    "CREATE TABLE orders (buyer int)",
)
IMPORTS = """import os
from tests.long.flash_sale import parts
from tests.services.until_commit.settings import sqlalchemy_url
"""
SERVERS = {
    "wsgi": "gunicorn --bind fd://{} --workers 4 --threads {} --preload --no-control-socket shop:served",
    "asgi": "uvicorn --fd {} --lifespan off --no-access-log shop:served",
}


@contextmanager
def serving(shop, folder, environment):
    with socket.create_server(("127.0.0.1", 0), backlog=2 * BUYERS) as listener:
        arguments = SERVERS[shop.interface].format(listener.fileno(), shop.threads).split()
        command = [sys.executable, "-m", *arguments]
        server = subprocess.Popen(command, cwd=folder, env=environment, pass_fds=[listener.fileno()])
        port = listener.getsockname()[1]
    with server:
        try:
            yield port
        finally:
            server.terminate()


async def send(port, request, body="", headers="", timeout=None):
    """Return the status and the whole response. The status is None if the request has timed out."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        headers += f"Host: 127.0.0.1\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n"
        writer.write(f"{request} HTTP/1.1\r\nConnection: close\r\n{headers}\r\n{body}".encode())
        try:
            reply = await asyncio.wait_for(reader.read(), timeout)
        except TimeoutError:
            return None, b""
        return int(reply.split()[1]), reply


async def buy(port, shop, number, headers="", timeout=None):
    headers += f"X-Buyer: {number}\r\nX-User: 1\r\nIdempotency-Key: {number // shop.buyers_per_sale}\r\n"
    request, body = (text.replace("{n}", str(number)) for text in (shop.request, shop.body))
    return await send(port, request, body, headers, timeout)


async def buy_with_retries(port, shop, number):
    """Retry for as long as the shop asks for a retry, and return the last status."""
    while True:
        status, reply = await buy(port, shop, number)
        if status != 503 and b"being processed" not in reply:
            return status
        await asyncio.sleep(0.5)  # the time between two clicks


async def get_other_page(port, path="/other"):
    status, _ = await send(port, f"GET {path}")
    assert status == 200


async def impatient_buyers(port, shop, has_deadlines=True):
    """Send one request per buyer. A tenth disconnect early, and another tenth have a server-side deadline."""

    async def click(number):
        deadline = 0.02 + number / 200
        headers = f"X-Deadline: {deadline}\r\n" if has_deadlines and number % 10 == 3 else ""
        status, _ = await buy(port, shop, number, headers, deadline if number % 10 == 7 else None)
        return status

    *statuses, _ = await asyncio.gather(*map(click, range(BUYERS)), get_other_page(port))
    return statuses


async def buyers_among_readers(port, shop):
    """Send 100 buy requests per second, without retries, while other pages query the database."""

    async def read(delay):
        await asyncio.sleep(delay)
        await get_other_page(port, "/report" if shop.interface == "asgi" else "/other")

    async def click(number):
        await asyncio.sleep(number / 100)
        status, _ = await buy(port, shop, number)
        return status

    await asyncio.gather(*map(read, [0] * 5))  # this fills the pool with idle connections
    statuses = await asyncio.gather(*map(click, range(BUYERS)), *map(read, [0.3] * 6 + [0.6] * 6))
    return statuses[:BUYERS]


@contextmanager
def restart(node):
    node.kill()
    yield 3  # the fault's duration in seconds, which exceeds the recipes' blocking timeout
    node.start(empty=False)


@contextmanager
def stall(node):
    node.pause()
    yield 2
    node.resume()


async def buyers_during_fault(port, shop, fault, records):
    """Send buyers before and during a fault, and return their final statuses.

    The fault begins in the middle of a sale, or between two requests if a sale is a single Redis command.
    """

    def arrive(numbers):
        return asyncio.gather(*(buy_with_retries(port, shop, number) for number in numbers))

    def is_due():
        return early.done() or int(raw(records, "GET", "sales-until-fault")) <= 0

    raw(records, "SET", "sales-until-fault", SALES_BEFORE_FAULT)
    early = arrive(range(EARLY_BUYERS))
    await asyncio.to_thread(eventually, is_due, 60)
    with fault as duration:
        raw(records, "RPUSH", "fault-has-begun", 1)
        late = arrive(range(EARLY_BUYERS, BUYERS))
        await asyncio.sleep(duration)
    return await early + await late


@pytest.fixture
def node():
    """The server that the recipes use."""
    with LocalNodes(aof=True) as (node,):
        yield node


@pytest.fixture
def run_flash_sale(node, valkey, postgresql, tmp_path):  # noqa: F811
    """Run a flash sale, and check that it leaves no lock behind.

    Returns each buyer's last status, and the buyer of each recorded sale.
    """
    with closing(postgresql.connect(autocommit=True)) as connection:
        for statement in SCHEMA:
            connection.execute(statement)
    raw(valkey, "SET", "available", STOCK)
    stock = redbolt.Stock(node.url)
    stock.add({"chair": STOCK, "ticket": STOCK})

    def are_locks_free():
        keys = [
            key
            for pattern in ("lock:*", ":1:lock:*", "chat:*", "pay:*")
            for key in raw(node, "KEYS", pattern)
        ]
        return not keys and not redbolt.sql.Lock(postgresql.url, "lock:article:chair").locked()

    async def send_buyers(port, shop, buyers):
        async with asyncio.timeout(120):
            await get_other_page(port)  # wait until the web server is up; this opens no lock connection
            return await buyers(port, shop)

    def reservations(shop):
        buyers = [number for number in range(BUYERS) if stock.order(shop.order_id.format(n=number))]
        assert len(buyers) == sum(count.reserved for count in stock.counts(["chair", "ticket"]).values())
        return buyers

    def run(shop, buyers, wait=2):
        code = shop.code.replace("redis://localhost:6379", node.url)
        code = code.replace("blocking_timeout=2", f"blocking_timeout={wait}")
        (tmp_path / "shop.py").write_text(f"{IMPORTS}{code}\nserved = parts.{shop.interface}(app)\n")
        environment = {
            "SHOP_REDIS": node.url,
            "SHOP_RECORDS": valkey.url,
            "SHOP_DATABASE": postgresql.url,
            "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")]),
        }
        with serving(shop, tmp_path, os.environ | environment) as port:
            statuses = asyncio.run(send_buyers(port, shop, buyers))
            eventually(are_locks_free, 10, "every lock is free")

        if shop.order_id:
            return statuses, reservations(shop)
        orders = [buyer for (buyer,) in postgresql.admin("TABLE orders")]
        return statuses, [*map(int, orders + raw(valkey, "LRANGE", "sales", 0, -1))]

    return run


def check_responses(shop, statuses, sales):
    """Check that no buyer got a server error, and that the responses match the sales, with one sale per
    buyer.
    """
    assert set(statuses) <= {200, *NO_SALE_STATUSES, 504, None}, Counter(statuses)
    confirmed = {number // shop.buyers_per_sale for number, status in enumerate(statuses) if status == 200}
    unanswered = {
        number // shop.buyers_per_sale for number, status in enumerate(statuses) if status in (504, None)
    }
    bought = {number // shop.buyers_per_sale for number in sales}
    assert len(bought) == len(sales), "a customer has bought twice"
    assert confirmed <= bought <= confirmed | unanswered


@pytest.mark.parametrize("make_shop", shops.ALL_SHOPS)
def test_exactly_the_stock_is_sold_and_nobody_gets_a_500(run_flash_sale, forced_engine, make_shop):
    # No deadlines for the rate limit example: a cancelled request can use up a permit without recording a
    # sale.
    buyers = partial(impatient_buyers, has_deadlines=make_shop is not shops.rate_limit_example)
    shop = make_shop()

    statuses, sales = run_flash_sale(shop, buyers, BLOCKING_TIMEOUT)

    check_responses(shop, statuses, sales)
    assert len(sales) == STOCK, Counter(statuses)


@pytest.mark.parametrize("fault", [restart, stall])
@pytest.mark.parametrize("make_shop", shops.REDIS_SHOPS)
def test_exactly_the_stock_is_sold_and_responses_match_sales_during_a_fault(
    run_flash_sale, forced_engine, node, valkey, make_shop, fault
):
    shop = make_shop()

    statuses, sales = run_flash_sale(shop, partial(buyers_during_fault, fault=fault(node), records=valkey))

    check_responses(shop, statuses, sales)
    assert len(sales) == STOCK, Counter(statuses)


@pytest.mark.parametrize("fault", [restart, stall])
@pytest.mark.parametrize("make_shop", shops.RATE_LIMITED_SHOPS)
def test_rate_limit_holds_and_no_request_gets_a_500_during_a_fault(
    run_flash_sale, forced_engine, node, valkey, make_shop, fault
):
    shop = make_shop()

    statuses, sales = run_flash_sale(shop, partial(buyers_during_fault, fault=fault(node), records=valkey))

    # Fewer than STOCK sales may be recorded: a lost reply still uses up a permit, and in an outage the
    # example lets requests through without recording them.
    assert set(statuses) <= {200, 429}, Counter(statuses)
    assert SALES_BEFORE_FAULT <= len(sales) <= STOCK


@pytest.mark.parametrize("book", ["atlas", "diary"], ids=["chair last", "chair first"])
@pytest.mark.parametrize("make_shop", shops.CART_SHOPS)
def test_carts_that_share_a_hot_item_are_all_served_and_buy_exactly_the_stock(
    run_flash_sale, forced_engine, make_shop, book
):
    shop = shops.with_carts(make_shop(), book)

    statuses, sales = run_flash_sale(shop, buyers_among_readers, wait=25 * SLACK)

    check_responses(shop, statuses, sales)
    assert 503 not in statuses, Counter(statuses)
    assert len(sales) == STOCK, Counter(statuses)


def test_hold_until_commit_serves_members_and_guests_on_djangos_pool(run_flash_sale, forced_engine):
    shop = shops.with_django_pool(shops.django_until_commit())

    statuses, sales = run_flash_sale(shop, impatient_buyers, BLOCKING_TIMEOUT)

    check_responses(shop, statuses, sales)
    assert set(statuses) <= {200, 410, None}, Counter(statuses)
    assert len(sales) == STOCK, Counter(statuses)


def test_streaming_responses_leak_no_lock_or_permit(run_flash_sale, forced_engine, node):
    statuses, _ = run_flash_sale(shops.locked_stream_example(), impatient_buyers)
    assert {200, 429} <= set(statuses) <= {200, 429, 503, 504, None}
    assert redbolt.Semaphore(node.url, "streams:ann", 2).available() == 2


@pytest.mark.parametrize("fault", [restart, stall])
def test_streaming_responses_get_no_500_and_leak_no_permit_during_a_fault(
    run_flash_sale, forced_engine, node, valkey, fault
):
    buyers = partial(buyers_during_fault, fault=fault(node), records=valkey)

    statuses, _ = run_flash_sale(shops.locked_stream_example(), buyers)

    assert set(statuses) == {200, 429}
    eventually(lambda: redbolt.Semaphore(node.url, "streams:ann", 2).available() == 2)


def test_commit_in_a_sync_dependency_gives_most_buyers_a_503(run_flash_sale):
    statuses, sales = run_flash_sale(shops.commit_in_a_dependency(), impatient_buyers)
    assert len(sales) < STOCK
    assert statuses.count(503) > BUYERS / 2
