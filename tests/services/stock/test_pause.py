"""`Stock.pause` stops the sales of all processes, and is no alarm."""

import logging

import pytest

from redbolt import SalesStopped
from redbolt._base import events
from redbolt._services.stock.exactly_once import idle_producer_ids
from tests.services.stock.helpers import assert_raises
from tests.support.actors import each_api
from tests.support.clients import raw
from tests.support.data_loss import Snapshot

CHAIR = {"chair": 1}


@pytest.fixture
def stock(new_worker, quick_pause):
    stock = new_worker()
    stock.add({"chair": 10})
    stock.reserve(CHAIR, id="held")
    return stock


def assert_paused(stock):
    error = assert_raises(SalesStopped, stock.take, CHAIR)
    assert "the stock was paused" in str(error)


@each_api
def test_no_process_sells_between_pause_and_resume(stock, new_worker):
    operator = new_worker()
    operator.pause()

    for each in stock, operator, new_worker():
        assert_paused(each)
    stock.confirm("held")
    assert stock.add(CHAIR) == {"chair": 10}
    assert_paused(stock)

    assert operator.resume() is True
    assert stock.take(CHAIR) == {"chair": 9}


@pytest.mark.slow
@each_api
def test_pause_lasts_until_a_busy_process_has_noticed_it(new_worker):
    seller = new_worker()
    seller.add({"chair": 10})
    seller.take(CHAIR)
    new_worker().pause()

    assert_paused(seller)


def test_pause_has_a_metric_of_its_own_and_logs_no_warning(stock, caplog, monkeypatch):
    calls = []
    monkeypatch.setattr(events, "call_observers", (calls.append,))
    monkeypatch.setattr(events, "has_observers", True)
    caplog.set_level(logging.INFO, "redbolt")

    stock.pause()
    assert_paused(stock)
    assert_paused(stock)

    assert [call.outcome for call in calls] == ["done", "paused", "paused"]
    assert [record.levelname for record in caplog.records] == ["INFO"]


@pytest.mark.parametrize("is_noticed_first", [True, False])
def test_pause_hides_no_loss(stock, new_worker, valkey, is_noticed_first):
    snapshot = Snapshot(valkey)
    stock.take(CHAIR)
    snapshot.restore()
    if is_noticed_first:
        assert stock.why_stopped()
    idle_producer_ids.clear()  # another process has receipts of its own
    new_worker().pause()

    assert "has lost changes" in str(assert_raises(SalesStopped, stock.take, CHAIR))


def test_pause_applies_to_one_prefix(stock, new_worker):
    other = new_worker(prefix="other:")
    other.pause()

    assert "redbolt stock resume --prefix=other:" in other.why_stopped()
    assert stock.take(CHAIR) == {"chair": 8}


def test_command_in_the_message_has_no_password(stock, new_worker, valkey, node):
    raw(node, "ACL", "SETUSER", "clerk", "on", ">secret", "~*", "+@all")
    clerk = new_worker(node.url.replace("//", "//clerk:secret@"))
    for each in stock, clerk:
        each.pause()

    assert f"`redbolt stock resume --node=redis://{valkey.host}:{valkey.port}/0`" in stock.why_stopped()
    assert "`redbolt stock resume --node=URL`" in clerk.why_stopped()


def test_stock_that_opts_out_can_pause_the_others(stock, new_worker):
    careless = new_worker(fail_on_data_loss=False)
    careless.pause()

    assert_paused(stock)
    assert careless.take(CHAIR) == {"chair": 8}
