"""Random calls of several processes, a crash, and a repair from the shop's records. The stock then behaves as
if it had lost nothing.
"""

import random
from collections import Counter

import pytest

from redbolt._services.stock.exactly_once import idle_producer_ids
from tests.support.clients import raw
from tests.support.data_loss import Snapshot
from tests.support.stock_model import Model, RandomCalls, outcome

# A ledger has no sales without ids, no recounts and no sales periods.
RECORDED = "add", "take", "reserve", "confirm", "extend", "change", "cancel", "release", "refund"


class Shop:
    """Makes the same calls on its stocks and on a model, which is its ledger and never loses anything."""

    def __init__(self, stocks, server_clock, clock, rng):
        self.model = Model(server_clock)
        self.messages = []
        self._stocks = stocks
        self._server_clock = server_clock
        self._clock = clock
        self._rng = rng
        self._calls = RandomCalls(rng, self.model.order)

    def run(self, count):
        for _ in range(count):
            self.move_clocks(self._rng.choice([0, 0, 0, 0, 0, 1, 1000]))
            name, arguments = self._calls.next()
            if name in RECORDED and arguments["id"] is not None and self._is_new(name, arguments["id"]):
                self._call(name, arguments)

    def _is_new(self, name, id):
        """Whether the call neither reuses an id, nor concerns one that the ledger has no order for."""
        if name in ("add", "take", "reserve", "refund"):
            return id not in self.model.entries
        return self.model.order(id) is not None

    def _call(self, name, arguments):
        expected = outcome(self.model, name, arguments)
        actual = outcome(self._rng.choice(self._stocks), name, arguments)
        if name == "change" and isinstance(expected, dict):
            assert actual.keys() == expected.keys()  # it may repeat a lost change
        else:
            assert actual == expected, (name, arguments)
        if name in ("add", "take", "reserve", "refund", "confirm") and not isinstance(expected, tuple):
            self.messages.append((name, arguments))

    def move_clocks(self, ms):
        self._server_clock.ms += ms
        self._clock(ms / 1000)
        self.model.expire()

    def repair(self, **options):
        orders = [self._row(id) for id in self.model.entries if self.model.order(id)]
        self._rng.shuffle(orders)
        deliveries = {id: entry.call[1] for id, entry in self.model.entries.items() if entry.call[0] == "add"}
        on_hand = {article: self.model.shelf[article] for article in self._calls.articles}
        return self._stocks[0].repair(orders, on_hand, deliveries=deliveries, **options)

    def _row(self, id):
        entry = self.model.entries[id]
        calls = {key: other.call for key, other in self.model.entries.items()}
        refunds = {key: call[1] for key, call in calls.items() if call[0] == "refund" and call[2] == id}
        cart = sum(map(Counter, refunds.values()), Counter(entry.cart))
        row = {"id": id, "state": entry.state, "cart": cart, "until": self.model.order(id).until}
        return row | {"customer": entry.customer, "limit": entry.limit, "refunds": refunds}

    def assert_same(self):
        stock = self._rng.choice(self._stocks)
        assert stock.counts(self._calls.articles) == self.model.counts(self._calls.articles)
        for id in self.model.entries:
            if expected := self.model.order(id):
                actual = stock.order(id)
                assert (actual.state, actual.cart) == (expected.state, expected.cart)

    def deliver_messages_again(self):
        for name, arguments in self.messages[-20:]:
            outcome(self._rng.choice(self._stocks), name, arguments)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 6))])
@pytest.mark.heavy
def test_repaired_stock_agrees_with_the_ledger(server_clock, node, new_worker, clock, quick_pause, seed):
    rng = random.Random(seed)
    stocks = [new_worker() for _ in range(3)]
    shop = Shop(stocks, server_clock, clock, rng)
    corrected = 0

    for _ in range(4):
        shop.run(30)
        snapshot = Snapshot(node)
        shop.run(40)
        snapshot.restore()
        if rng.random() < 0.25:
            raw(node, "FLUSHALL")
        idle_producer_ids.clear()  # real processes do not overwrite one another's receipts

        stocks[0].pause()
        shop.move_clocks(1500)
        found = shop.repair()
        assert stocks[0].resume()
        assert (found.oversold, found.dropped, found.unrecorded) == ({}, [], [])
        corrected += len(found.orders)

        shop.assert_same()
        shop.deliver_messages_again()
        shop.assert_same()
        assert not any(shop.repair(dry_run=True))

    assert corrected
