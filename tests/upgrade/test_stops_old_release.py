"""During a rolling update, old and new workers share a stock's stops and its repair (data format 10)."""

from functools import partial
from itertools import count

import pytest

from redbolt import OrderEnded, OrderMismatch, OutOfStock, OverLimit, SalesStopped, SetupError
from redbolt.local import LocalNodes
from tests.services.stock.helpers import HOLDS_KEY, assert_raises, in_new_process
from tests.support.actors import each_api
from tests.support.clients import raw
from tests.support.data_loss import Snapshot
from tests.support.old_process import OldProcess
from tests.upgrade.samples import writers
from tests.upgrade.samples.writers import ANN, PATIENT

# Each test starts a process of the last release, which needs git.
pytestmark = [pytest.mark.slow, pytest.mark.optional, pytest.mark.every_combination, each_api]

CHAIR = {"chair": 1}
LAMP = {"lamp": 1}


class Workers:
    """One worker of each release on a server. Neither knows anything of earlier tests."""

    def __init__(self, process, actors, clock, server):
        self._process = process
        self._clock = clock
        self._seconds = count(2, 2)
        self._make_new = partial(actors.classes.Stock, server.url, engine=actors.engine_kind, **PATIENT)
        self.old = process.create("redbolt.Stock", server.url, **PATIENT)
        self.new = self.another_new()

    def another_new(self):
        return in_new_process(self._make_new)

    def make_checks_due(self):
        """Move both clocks, so that each worker's next sale checks the history."""
        self._clock(2)
        self._process.create("redbolt._base.clock.set_offset_ns", next(self._seconds) * 10**9)

    def assert_both_sell(self):
        """Each worker passes a check, sells on the fast path, and then finds both sales again."""
        left = self.new.available("chair")
        for _ in range(2):
            self.make_checks_due()
            for stock in self.old, self.new, self.new, self.old:
                left -= 1
                assert stock.take(CHAIR) == {"chair": left}
        assert self.new.why_stopped() is None

    def assert_both_refuse(self, reason):
        self.make_checks_due()
        left = self.new.available("chair")
        assert "has lost changes" in str(assert_raises(SetupError, self.old.take, CHAIR))  # also in a pause
        assert_raises(SetupError, self.old.reserve, CHAIR, id="refused")
        assert reason in str(assert_raises(SalesStopped, self.new.take, CHAIR))
        assert self.new.available("chair") == left


@pytest.fixture
def workers_on(actors, clock, monkeypatch):
    monkeypatch.setattr("redbolt._services.stock.stops._NOTICE_NS", 0)  # the tests move the clocks instead
    with OldProcess() as process:
        yield partial(Workers, process, actors, clock)


@pytest.fixture
def workers(workers_on, valkey):
    return workers_on(valkey)


# ---- no false stop ----


def test_workers_that_end_the_orders_of_one_another_cause_no_stop(workers):
    workers.old.add({"chair": 100})
    for number, (one, other) in enumerate([(workers.old, workers.new), (workers.new, workers.old)]):
        sold, released = f"sold {number}", f"released {number}"
        workers.make_checks_due()
        one.reserve({"chair": 3}, id=sold)
        one.reserve(CHAIR, id=released)
        other.extend(sold, "1h")
        other.change(sold, {"chair": 2})
        other.confirm(sold)
        assert other.release(released)
        one.refund(sold, CHAIR)
        assert other.cancel(sold)
        other.reset_limits()
        workers.assert_both_sell()


@pytest.mark.parametrize("first", ["old", "new"])
def test_flush_causes_no_stop_whichever_worker_fills_the_stock(workers, valkey, first):
    for _ in range(2):
        raw(valkey, "FLUSHALL")
        getattr(workers, first).add({"chair": 100})
        workers.assert_both_sell()


@pytest.mark.parametrize("first", ["old", "new"])
@pytest.mark.parametrize("aof", [False, True], ids=["snapshot", "aof"])
def test_restart_that_loses_nothing_causes_no_stop(workers_on, tmp_path, aof, first):
    with LocalNodes(aof=aof, config=() if aof else ("--dir", str(tmp_path))) as [node]:
        workers = workers_on(node)
        workers.old.add({"chair": 100})
        workers.assert_both_sell()
        raw(node, "SAVE")
        node.kill()
        node.start(empty=not aof)

        workers.make_checks_due()
        assert getattr(workers, first).take(CHAIR) == {"chair": 91}
        workers.assert_both_sell()


# ---- stops ----


@pytest.mark.parametrize("resumed_by", ["old", "new"])
@pytest.mark.parametrize("noticed_by", ["old", "new"])
def test_loss_stops_both_workers_until_either_resumes(workers, valkey, noticed_by, resumed_by):
    workers.old.add({"chair": 100})
    workers.assert_both_sell()
    snapshot = Snapshot(valkey)
    loser = getattr(workers, noticed_by)
    loser.take(CHAIR)
    snapshot.restore()

    workers.make_checks_due()
    with pytest.raises(SetupError):
        loser.take(CHAIR)
    workers.old.set({"chair": 50})  # this must not end the stop
    workers.assert_both_refuse("has lost changes")

    assert getattr(workers, resumed_by).resume()
    workers.assert_both_sell()


@pytest.mark.gate
@pytest.mark.parametrize("resumed_by", ["old", "new"])
def test_pause_stops_both_workers_until_either_resumes(workers, resumed_by):
    workers.old.add({"chair": 100})
    for number in range(2):  # the first pause has the round 0, and the second has a time
        workers.old.reserve(CHAIR, id=number)
        workers.assert_both_sell()

        workers.new.pause()
        workers.make_checks_due()
        workers.old.add(CHAIR)
        workers.old.confirm(number)
        workers.assert_both_refuse("was paused")

        assert getattr(workers, resumed_by).resume()
    workers.assert_both_sell()


def test_old_worker_ignores_and_ends_a_doubt(workers_on, tmp_path):
    with LocalNodes(config=("--dir", str(tmp_path))) as [node]:
        workers = workers_on(node)
        workers.new.add({"chair": 100})
        raw(node, "SAVE")
        node.kill()
        node.start()
        restarted = workers.another_new()
        assert "from a snapshot" in str(assert_raises(SalesStopped, restarted.take, CHAIR))

        assert workers.old.take(CHAIR) == {"chair": 99}
        assert restarted.take(CHAIR) == {"chair": 98}


# ---- after a repair ----


@pytest.fixture
def old(workers):
    """The old worker, after the new one has run `writers.repair`."""
    writers.repair(workers.new)
    return workers.old


def test_old_worker_reads_a_negative_count_as_sold_out(old, workers):
    assert old.available("lamp") <= 0
    for number in range(2):  # with a check, and on the fast path
        assert_raises(OutOfStock, old.take, LAMP)
        assert_raises(OutOfStock, old.reserve, CHAIR | LAMP, id=number)
        old.take(CHAIR)
    assert workers.new.counts(["chair", "lamp"]) == {"chair": (4, 2), "lamp": (-1, 0)}

    assert old.refund("paid", LAMP) == {"lamp": 0}
    assert_raises(OutOfStock, old.take, LAMP)
    assert old.add(LAMP) == {"lamp": 1}
    assert old.take(LAMP) == {"lamp": 0}


def test_old_worker_reads_repaired_orders_and_their_limits(old, workers):
    for id in "sold", "held", "paid", "oversold", "dropped", "closed":
        assert old.order(id) == workers.new.order(id)
    assert assert_raises(OverLimit, old.take, {"chair": 2}, **ANN).short == CHAIR
    assert assert_raises(OverLimit, old.change, "held", {"chair": 4}).short == CHAIR
    assert assert_raises(OrderEnded, old.confirm, "dropped").state == "expired"
    assert assert_raises(OrderEnded, old.confirm, "closed").state == "cancelled"


@pytest.mark.parametrize("has_checked", [False, True], ids=["with a check", "fast path"])
def test_old_worker_confirms_refunds_and_cancels_repaired_orders(old, workers, valkey, has_checked):
    if has_checked:
        old.take(CHAIR)
        old.add(CHAIR)

    old.confirm("held")
    old.confirm("paid")
    assert workers.new.order("held").state == "sold"
    assert not raw(valkey, "EXISTS", HOLDS_KEY)

    assert old.refund("sold", CHAIR, id="second return") == {"chair": 7}
    for id in "sold", "held", "paid":
        assert old.cancel(id)
    assert workers.new.counts(["chair", "lamp"]) == {"chair": (10, 0), "lamp": (1, 0)}
    assert workers.new.take({"chair": 5}, **ANN) == {"chair": 5}


def test_old_worker_releases_a_repaired_reservation(old, workers):
    assert old.release("held")
    assert workers.new.counts(["chair"]) == {"chair": (8, 0)}


def test_old_worker_does_not_repeat_calls_with_restored_ids(old, workers):
    assert old.add({"chair": 10}, id="delivery") == {"chair": 0}
    assert old.refund("sold", CHAIR, id="return") == {"chair": 0}
    assert old.take({"chair": 3}, id="sold", **ANN) == {"chair": 0}
    assert old.reserve({"chair": 2}, id="held", **ANN) == {"chair": 0}
    assert_raises(OrderMismatch, old.reserve, {"lamp": 2}, id="paid")  # a repaired sale counts as a `take`
    assert workers.new.counts(["chair", "lamp"]) == {"chair": (6, 2), "lamp": (-1, 0)}
