"""The flash sale of examples/web_shop.py: SQLite, the counts and what buyers were told agree."""

from __future__ import annotations

import runpy
import sqlite3
from collections import Counter
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import redis

import redbolt
from redbolt.local import LocalNodes

pytestmark = pytest.mark.slow


@pytest.fixture
def shop():
    return SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / "examples" / "web_shop.py")))


@pytest.fixture
def url():
    with LocalNodes() as nodes:
        yield nodes[0].url
        redbolt.close()


@pytest.fixture
def client(url):
    with redis.Redis.from_url(url, decode_responses=True) as client:
        yield client


@pytest.fixture
def database(tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        yield database


def test_the_database_the_counts_and_the_buyers_agree(shop, url, client, database):
    told = shop.sale(url, database)
    rows = database.execute("SELECT event, order_id, customer, quantity FROM changes").fetchall()

    def logged(wanted):
        return sorted(order for event, order, _, _ in rows if event == wanted)

    def answered(*wanted):
        return sorted(order for order, answer in told.items() if answer in wanted)

    assert {"paid", "declined", "expired", "over the limit", "sold out"} <= set(told.values())
    assert logged("confirm") == answered("paid")
    assert logged("cancel") == answered("declined", "cancelled")
    assert logged("reserve") == answered("paid", "declined", "cancelled", "expired")
    assert {told[f"abandoned-{number}"] for number in range(10)} == {"expired"}
    assert sum(quantity for event, _, _, quantity in rows if event == "expire") == len(answered("expired"))
    assert len(answered("paid")) == shop.CHAIRS  # so the abandoned chairs were sold again
    assert client.get("stock:chair") == "0"
    bought = Counter(customer for event, _, customer, _ in rows if event == "confirm")
    assert bought["reseller"] == max(bought.values()) == shop.LIMIT
    assert [(id,) for id, _ in client.xrange(shop.LOG)] == database.execute(
        "SELECT * FROM position"
    ).fetchall()


@pytest.mark.parametrize("crash", ["before the commit", "before the trim"])
def test_a_worker_that_crashes_copies_each_entry_once(shop, url, client, database, crash):
    stock = redbolt.Stock(url, log=shop.LOG, node_timeout=60)
    database.executescript(shop.SCHEMA)
    for quantity in (1, 2, 3):
        stock.add({"chair": quantity})
    if crash == "before the commit":
        database.execute(
            "CREATE TRIGGER crash BEFORE INSERT ON changes WHEN NEW.quantity = 3"
            " BEGIN SELECT RAISE(ABORT, 'crash'); END"
        )
    with (
        mock.patch.object(client, "xtrim", side_effect=redis.ConnectionError("crash")),
        pytest.raises((sqlite3.Error, redis.ConnectionError), match="crash"),
    ):
        shop.copy_log(client, database)
    database.execute("DROP TRIGGER IF EXISTS crash")
    stock.add({"chair": 4})
    while shop.copy_log(client, database):
        pass
    assert database.execute("SELECT quantity FROM changes").fetchall() == [(1,), (2,), (3,), (4,)]
    assert client.xlen(shop.LOG) == 1
