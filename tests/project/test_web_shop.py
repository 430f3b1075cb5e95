"""The flash sale of examples/web_shop.py: SQLite, the stock counts and the responses to buyers agree."""

from __future__ import annotations

import io
import json
import random
import runpy
import sqlite3
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import redbolt
from redbolt.local import LocalNodes
from tests.support.clients import SLACK
from tests.support.proxy import FaultProxy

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


@pytest.fixture
def stock(shop, url):
    stock = redbolt.Stock(url, log=shop.LOG, node_timeout=60)
    stock.add({"chair": shop.CHAIRS})
    return stock


@pytest.fixture
def paid_back():
    return set()


@pytest.fixture
def post(shop, url, paid_back):
    """A function that calls the shop's application without HTTP. Carts last ten minutes; refunds are
    recorded.
    """
    shop.shop.__globals__.update(TTL=600, pay_back=paid_back.add)
    application = shop.shop(url)

    def post(path, **form):
        response = b"try again"
        while response == b"try again":
            request = {"PATH_INFO": path, "wsgi.input": io.StringIO(json.dumps(form))}
            [response] = application(request, lambda status, headers: None)
        return response.decode()

    return post


def owned_in_sqlite(database):
    """The chairs that each order has bought and not returned."""
    query = "SELECT order_id, SUM(quantity) FROM changes WHERE event = ? GROUP BY order_id"
    sold, returned = (Counter(dict(database.execute(query, [event]))) for event in ("confirm", "refund"))
    return sold - returned


def available_in_sqlite(database):
    return database.execute("SELECT SUM(change) FROM changes").fetchone()[0]


def test_database_and_stock_counts_match_the_responses_to_buyers(shop, url, client, database):
    buyers = shop.sale(url, database)

    def logged(event):
        return sorted(
            id for (id,) in database.execute("SELECT order_id FROM changes WHERE event = ?", [event])
        )

    def orders_with_response(response):
        return sorted(order for order, responses in buyers.told.items() if response in responses)

    assert all(map(orders_with_response, ["released", "ignored", "over the limit", "sold out"]))
    assert logged("reserve") == orders_with_response("reserved")
    assert logged("change") == orders_with_response("changed")
    assert logged("confirm") == orders_with_response("paid")
    assert logged("release") == orders_with_response("released")
    assert logged("refund") == orders_with_response("returned") == ["couple"]
    assert logged("set") == ["recount-1"]
    assert {buyers.told[f"abandoned-{number}"][-1] for number in range(10)} == {"paid back"}

    assert owned_in_sqlite(database) == buyers.owned
    assert buyers.owned.total() == shop.CHAIRS - shop.BROKEN  # so the abandoned chairs were sold again
    assert available_in_sqlite(database) == int(client.get("stock:chair")) == 0
    assert [(id,) for id, _ in client.xrange(shop.LOG)] == database.execute(
        "SELECT * FROM position"
    ).fetchall()


@pytest.mark.parametrize(
    ("webhooks", "responses", "sold"),
    [
        ("paid paid", ["paid", "paid"], 2),
        ("paid failed paid", ["paid", "ignored", "paid"], 2),
        ("failed failed", ["released", "ignored"], 0),
        ("failed paid paid", ["released", "paid back", "paid back"], 0),
        ("paid returned returned paid failed", ["paid", "returned", "returned", "paid", "ignored"], 1),
        ("returned paid returned", ["does not match the order", "paid", "returned"], 1),
    ],
)
def test_repeated_or_reordered_webhooks_give_the_right_responses_and_counts(
    shop, stock, post, paid_back, webhooks, responses, sold
):
    post("/reserve", order="order", customer="ann")
    post("/change", order="order", chairs=2)
    forms = {"paid": {}, "failed": {}, "returned": {"parcel": "parcel", "chairs": 1}}

    assert [post(f"/{name}", order="order", **forms[name]) for name in webhooks.split()] == responses
    assert stock.counts(["chair"]) == {"chair": (shop.CHAIRS - sold, 0)}
    assert bool(paid_back) == ("paid back" in responses)


def test_payment_for_an_unknown_order_is_not_refunded(post, paid_back):
    assert post("/paid", order="forgotten") == "unknown"
    assert not paid_back


def test_webhook_fails_during_a_stop_so_that_the_provider_retries_it(shop, url, stock, post, paid_back):
    stock.pause()
    request = {"PATH_INFO": "/paid", "wsgi.input": io.StringIO('{"order": "lost"}')}
    shop.shop(url)(request, respond := mock.Mock())
    assert respond.call_args.args[0] == "503 Service Unavailable"

    stock.repair([{"id": "lost", "state": "reserved", "cart": {"chair": 1}}], {"chair": 1})
    stock.resume()
    assert post("/paid", order="lost") == "paid"
    assert not paid_back


@pytest.mark.parametrize("seed", range(3))
def test_counts_stay_consistent_when_webhooks_race_with_buyers_and_a_recount(
    shop, stock, post, paid_back, client, database, seed
):
    orders = [f"order-{number}" for number in range(20)]
    requests = [("/recount", {"report": "recount", "chairs": 30})] * 3
    for number, order in enumerate(orders):
        assert post("/reserve", order=order, customer=order) == "reserved"
        assert post("/change", order=order, chairs=2) == "changed"
        requests += [("/paid", {"order": order}), ("/failed", {"order": order})] * 2
        if number % 2:
            requests += [("/returned", {"order": order, "parcel": f"parcel-{number}", "chairs": 1})] * 2
    requests += [("/reserve", {"order": f"new-{number}", "customer": number}) for number in range(60)]
    random.Random(seed).shuffle(requests)

    with ThreadPoolExecutor(16) as pool:
        sent = [(form.get("order"), pool.submit(post, path, **form)) for path, form in requests]
        outcomes = {(order, response.result(60 * SLACK)) for order, response in sent}
    database.executescript(shop.SCHEMA)
    while shop.copy_log(client, database):
        pass

    owned = Counter(
        {order: 2 - ((order, "returned") in outcomes) for order in orders if (order, "paid") in outcomes}
    )
    assert owned
    assert paid_back
    assert paid_back == {*orders} - {*owned}  # every buyer who got no chair was refunded
    assert +Counter({order: stock.order(order).cart.get("chair", 0) for order in orders}) == owned
    assert owned_in_sqlite(database) == owned

    [(recounted,)] = database.execute("SELECT rowid FROM changes WHERE event = 'set'")
    query = "SELECT event, SUM(quantity) FROM changes WHERE rowid > ? GROUP BY event"
    since = Counter(dict(database.execute(query, [recounted])))
    reserved = sum(response == "reserved" for _, response in outcomes)
    for_sale = 30 - since["confirm"] + since["refund"] - reserved
    assert stock.counts(["chair"])["chair"].reserved == reserved
    assert available_in_sqlite(database) == int(client.get("stock:chair")) == for_sale


@pytest.mark.parametrize("crash", ["before the commit", "before the trim"])
def test_log_worker_copies_each_entry_exactly_once_despite_a_crash(shop, url, client, database, crash):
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


@pytest.mark.parametrize("command", ["XREAD", "XTRIM"])
@pytest.mark.parametrize("then", ["reset", "silence"])
def test_log_worker_resumes_after_a_lost_connection(shop, url, database, command, then):
    stock = redbolt.Stock(url, log=shop.LOG, node_timeout=60)
    database.executescript(shop.SCHEMA)
    for quantity in (1, 2, 3):
        stock.add({"chair": quantity})

    node = redbolt.Node.from_url(url)
    options = {"decode_responses": True, "socket_timeout": 1, "protocol": 2, "retry": Retry(NoBackoff(), 0)}
    with FaultProxy((node.host, node.port)) as proxy, redis.Redis.from_url(proxy.url, **options) as client:
        proxy.drop_reply(command, then)
        shop.follow_log(client, database, lambda: True)
        assert proxy.connections > 1
    assert database.execute("SELECT quantity FROM changes").fetchall() == [(1,), (2,), (3,)]
