"""200 buyers compete for 20 items in real web servers, while requests roll back, die and pause."""

import os
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection

import pytest

from tests.support import forked
from tests.support.clients import eventually, raw

pytestmark = pytest.mark.slow
SHOPS = "tests.services.until_commit.shops"


@contextmanager
def run_server(shop, valkey, database):
    """Start three workers on one socket, and yield its port. They finish their commits before they stop."""
    environment = {**os.environ, "SHOP_LOCKS": valkey.url, "SHOP_DATABASE": database.url}
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:
        fd = listener.fileno()
        if shop == "django":
            commands = [f"gunicorn --bind fd://{fd} --workers 3 --threads 4 --preload {SHOPS}:django_app()"]
        else:
            commands = [f"uvicorn --fd {fd} --log-level critical --factory {SHOPS}:fastapi_app"] * 3
        for command in commands:
            server = forked.Popen(
                [sys.executable, "-m", *command.split()], env=environment, pass_fds=[fd], preload=forked.WEB
            )
            stack.callback(stack.enter_context(server).terminate)
        yield listener.getsockname()[1]


def run_sale(shop, style, valkey, database):
    """Send 200 buyers to the shop, and return the fault name of each committed order."""

    def buy(fault):
        with closing(HTTPConnection("127.0.0.1", port, timeout=90)) as client, suppress(ConnectionError):
            client.request("POST", f"/{shop}/{style}/{fault}", headers={"Connection": "close"})
            return client.getresponse().status

    with closing(database.connect(autocommit=True)) as connection, connection.cursor() as cursor:
        cursor.execute("CREATE TABLE items AS SELECT 20 AS available")
        cursor.execute("CREATE TABLE orders (fault text)")

    with run_server(shop, valkey, database) as port, ThreadPoolExecutor(16) as buyers:
        requests = []
        for fault, followers in ("killed", 8), ("paused", 190):
            requests.append(buyers.submit(buy, fault))
            eventually(lambda fault=fault: raw(valkey, "GET", fault), 60, f"a request is {fault}")
            assert int(raw(valkey, "GET", fault)) > 0
            if fault == "killed":
                assert requests[0].result() is None
            requests += [buyers.submit(buy, "none" if n % 5 else "declined") for n in range(followers)]
        assert [request.result() for request in requests].count(200) > 150
    return [fault for (fault,) in database.admin("SELECT fault FROM orders")]


@pytest.mark.gate
@pytest.mark.parametrize("shop", ["django", "fastapi-sync", "fastapi-async"])
def test_lock_held_until_the_commit_sells_exactly_the_stock(shop, forced_engine, valkey, database):
    assert run_sale(shop, "hold", valkey, database) == ["none"] * 20


@pytest.mark.parametrize("shop", ["django", "fastapi-sync", "fastapi-async"])
def test_plain_with_block_oversells(shop, valkey, database):
    assert len(run_sale(shop, "with", valkey, database)) > 20
