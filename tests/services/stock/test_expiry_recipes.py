"""The recipes of docs/running-a-stock.md for closing orders, under contention."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

import redbolt
from tests.support.clients import eventually
from tests.support.docs import block_with

pytestmark = pytest.mark.usefixtures("forced_engine")


def load_recipe(text, valkey):
    names = {}
    exec(block_with("docs/running-a-stock.md", text).replace("redis://localhost:6379", valkey.url), names)
    return names


def test_only_expired_orders_are_closed_while_payments_arrive(valkey):
    names = load_recipe("def close_expired", valkey)
    stock = names["stock"]
    stock.add({"chair": 50})
    racing = [f"order-{number}" for number in range(30)]
    for order in "open", "abandoned", "paid", *racing:
        stock.reserve({"chair": 1}, id=order, ttl="1h")
    stock.confirm("paid")
    stock.extend("abandoned", 0.001)

    def pay_at_the_deadline(order):
        stock.extend(order, 0.002)
        with suppress(redbolt.OrderEnded):
            stock.confirm(order)
            return order

    with closing(sqlite3.connect(":memory:")) as database, ThreadPoolExecutor(4) as webhooks:
        database.execute("CREATE TABLE orders (id TEXT, state TEXT DEFAULT 'unpaid')")
        orders = "open", "abandoned", "paid", "not reserved yet", *racing
        database.executemany("INSERT INTO orders (id) VALUES (?)", zip(orders))
        payments = webhooks.map(pay_at_the_deadline, racing)
        names["close_expired"](database)
        expired = {"abandoned", *racing} - set(payments)

        eventually(lambda: stock.order("abandoned").state == "expired")
        names["close_expired"](database)
        assert {
            order for (order,) in database.execute("SELECT id FROM orders WHERE state = 'closed'")
        } == expired
