"""200 simultaneous buyers want 50 items from each web recipe, on gunicorn or uvicorn with default pools."""

import asyncio
import os
import socket
import subprocess
import sys
from collections import Counter
from contextlib import closing, contextmanager

import pytest

import redbolt
import redbolt.sql
from tests.long.rush import shops
from tests.long.rush.shops import STOCK
from tests.support.clients import SLACK, eventually, raw
from tests.support.databases import postgresql  # noqa: F401
from tests.support.docs import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.optional]
BUYERS = 200
WAIT = 8 * SLACK  # replaces the recipes' two seconds, which a busy test machine can use up
SCHEMA = (
    "DROP TABLE IF EXISTS items, orders",
    f"CREATE TABLE items AS SELECT 'chair' AS sku, {STOCK} AS available",
    "CREATE TABLE orders (id int)",
    "CREATE RULE count_sales AS ON UPDATE TO items DO ALSO INSERT INTO orders VALUES (1)",
)
IMPORTS = (
    "import os\nfrom tests.long.rush import parts\nfrom tests.until_commit.settings import sqlalchemy_url\n"
)
SERVERS = {
    "wsgi": "gunicorn --bind fd://{} --workers 4 --threads 4 --preload --no-control-socket shop:served",
    "asgi": "uvicorn --fd {} --lifespan off --no-access-log shop:served",
}


@contextmanager
def serving(shop, folder, environment):
    with socket.create_server(("127.0.0.1", 0), backlog=2 * BUYERS) as listener:
        command = [sys.executable, "-m", *SERVERS[shop.interface].format(listener.fileno()).split()]
        server = subprocess.Popen(command, cwd=folder, env=environment, pass_fds=[listener.fileno()])
        port = listener.getsockname()[1]
    with server:
        try:
            yield port
        finally:
            server.terminate()


async def send(port, request, body="", headers="", patience=None):
    """Return the status of the reply, or None if the buyer disconnects after ``patience`` seconds."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        headers += f"Host: 127.0.0.1\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n"
        writer.write(f"{request} HTTP/1.1\r\nConnection: close\r\n{headers}\r\n{body}".encode())
        try:
            return int((await asyncio.wait_for(reader.read(), patience)).split()[1])
        except TimeoutError:
            return None


async def send_buyers(port, shop, has_deadlines):
    def buy(number):
        headers = f"X-User: 1\r\nIdempotency-Key: {number // 4}\r\n"
        soon = 0.02 + number / 200
        if has_deadlines and number % 10 == 3:
            headers += f"X-Deadline: {soon}\r\n"
        request, body = (text.replace("{n}", str(number)) for text in (shop.request, shop.body))
        return send(port, request, body, headers, soon if number % 10 == 7 else None)

    async with asyncio.timeout(120):
        assert await send(port, "GET /other") == 200  # the server has started, but has no connections yet
        *statuses, other_page = await asyncio.gather(*map(buy, range(BUYERS)), send(port, "GET /other"))
    assert other_page == 200
    return Counter(statuses)


@pytest.fixture
def rush(valkey, postgresql, tmp_path):  # noqa: F811
    """Run a rush, check that it leaves no lock behind, and return the statuses and the number of sales."""
    with closing(postgresql.connect(autocommit=True)) as connection:
        for statement in SCHEMA:
            connection.execute(statement)
    raw(valkey, "MSET", "available", STOCK, "sold", 0)
    stock = redbolt.Stock(valkey.url)
    stock.add({"chair": STOCK, "ticket": STOCK})

    def is_free():
        keys = [
            key
            for pattern in ("lock:*", ":1:lock:*", "chat:*", "pay:*")
            for key in raw(valkey, "KEYS", pattern)
        ]
        return not keys and not redbolt.sql.Lock(postgresql.url, "lock:article:chair").locked()

    def run(shop, has_deadlines=True, wait=WAIT):
        code = shop.code.replace("redis://localhost:6379", valkey.url)
        code = code.replace("blocking_timeout=2", f"blocking_timeout={wait}")
        (tmp_path / "shop.py").write_text(f"{IMPORTS}{code}\nserved = parts.{shop.interface}(app)\n")
        path = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
        environment = {"SHOP_REDIS": valkey.url, "SHOP_DATABASE": postgresql.url, "PYTHONPATH": path}
        with serving(shop, tmp_path, os.environ | environment) as port:
            statuses = asyncio.run(send_buyers(port, shop, has_deadlines))
            eventually(is_free, 10, "every lock is free")

        reserved = sum(count.reserved for count in stock.counts(["chair", "ticket"]).values())
        return statuses, reserved + int(raw(valkey, "GET", "sold")) + len(postgresql.admin("TABLE orders"))

    return run


@pytest.mark.parametrize("shop", shops.SELLING)
def test_exactly_the_stock_is_sold_and_nobody_gets_a_500(rush, forced_engine, shop):
    # A limiter counts a request that is cancelled while its reply is on the way, but the shop cannot.
    statuses, sold = rush(shop(), has_deadlines=shop is not shops.rate_limit_example)
    assert set(statuses) <= {200, 409, 429, 503, 504, None}, statuses
    assert sold == STOCK, statuses


def test_streams_leave_no_lock_or_permit_behind(rush, forced_engine, valkey):
    statuses, _ = rush(shops.locked_stream_example())
    assert {200, 429} <= set(statuses) <= {200, 429, 503, 504, None}
    assert redbolt.Semaphore(valkey.url, "streams:ann", 2).available() == 2


def test_a_commit_in_a_sync_dependency_turns_most_buyers_away(rush):
    statuses, sold = rush(shops.commit_in_a_dependency(), wait=2)
    assert sold < STOCK
    assert statuses[503] > BUYERS / 2
