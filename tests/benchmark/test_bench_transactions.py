"""Transactions in the stock benchmark: their contenders, the C baseline beside them, targets, one alone."""

from __future__ import annotations

import asyncio
import time
from array import array
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, Self

import pytest
import redis

from bench.harness.contenders import LIBRARIES, Library
from bench.harness.runner import Plan, Slice
from bench.stock import alone as stock_alone
from bench.stock import command as stock
from bench.stock.command import compiled, judge, run_beside
from bench.stock.run import Account, Entry, Place, run
from bench.stock.targets import targets
from bench.stock.transaction_worker import contend, contend_as_task
from bench.stock.worker import Market, Tally
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK

LONG_NS = 600 * 10**9
SHELF = SimpleNamespace(key="stock")
THREADS, TASKS = stock.transactions("native")


@pytest.fixture(scope="module")
def node() -> Iterator[LocalNode]:
    with LocalNodes(1) as nodes:
        yield nodes[0]


# ---- the contenders ----


class Away(Exception):
    """The lock was not acquired."""


class Unsure(Exception):
    """The transaction was not confirmed."""


class Fake:
    """A lock whose transactions raise the given errors at their beginning or end, and then succeed."""

    def __init__(self, left: int, begin: Exception | None = None, end: Exception | None = None) -> None:
        self.data: dict[str, Any] = {"stock": b"%d" % left}
        self._begin = [begin] if begin else []
        self._end = [end] if end else []

    def transaction(self, *keys: str) -> Self:
        assert keys == ("stock",)
        return self

    def __getitem__(self, key: str) -> Any:
        return self.data[key]

    def __setitem__(self, key: str, value: int) -> None:
        self.data[key] = value

    def __enter__(self) -> Self:
        if self._begin:
            raise self._begin.pop()
        return self

    def __exit__(self, *error: object) -> None:
        if self._end:
            raise self._end.pop()

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(self, *error: object) -> None:
        self.__exit__(*error)


def as_thread(lock: Fake, market: Market) -> Tally:
    return contend(lock, Library(lambda key: lock, (Away,), (Unsure,)), SHELF, market)


def as_task(lock: Fake, market: Market) -> Tally:
    return asyncio.run(contend_as_task(lock, Library(lambda key: lock, (Away,), (Unsure,)), SHELF, market))


both = pytest.mark.parametrize("sell", [as_thread, as_task])
Sell = Callable[[Fake, Market], Tally]


def market(most: int = 1000) -> Market:
    return Market(time.monotonic_ns() + LONG_NS, most)


@both
def test_a_contender_sells_by_transactions_until_the_stock_is_empty(sell: Sell) -> None:
    lock, where = Fake(3), market()
    tally = sell(lock, where)
    assert (len(tally.sold_ns), len(tally.wait_ns), lock.data) == (3, 3, {"stock": 0})
    assert [*tally.sold_ns] == sorted(tally.sold_ns)
    assert min(tally.wait_ns) >= 0
    assert not where.open()
    assert len(sell(Fake(3), where).sold_ns) == 0
    assert len(sell(Fake(5), market(most=2)).sold_ns) == 2


@both
def test_a_transaction_without_the_lock_or_a_confirmation_is_no_sale(sell: Sell) -> None:
    tally = sell(Fake(3, begin=Away()), market())
    assert (tally.gave_up, tally.unreleased, len(tally.sold_ns)) == (1, 0, 3)
    tally = sell(Fake(3, end=Unsure()), market())
    assert (tally.gave_up, tally.unreleased, len(tally.sold_ns)) == (0, 1, 2)


@both
@pytest.mark.parametrize("lock", [{"begin": KeyError()}, {"end": KeyError()}, {"begin": Unsure()}], ids=str)
def test_any_other_error_of_a_transaction_is_raised(sell: Sell, lock: dict[str, Exception]) -> None:
    with pytest.raises((KeyError, Unsure)):
        sell(Fake(2, **lock), market())


def test_the_contenders_of_a_process_share_one_lock_object(node: LocalNode) -> None:
    make = LIBRARIES["redbolt"]
    shared = make([node.url], {"engine": "pure", "transactions": "threads"})
    assert shared.lock("a") is shared.lock("a") is not shared.lock("b")
    own = make([node.url], {"engine": "pure"})
    assert own.lock("a") is not own.lock("a")


EVERY = [*stock.transactions("native"), *stock.transactions("pure")]


@pytest.mark.parametrize("entry", EVERY, ids=lambda entry: entry.title)
def test_transactions_sell_every_piece_once(entry: Entry, node: LocalNode) -> None:
    place = Place([node.url], contenders=4, processes=2, work=400, seconds=60 * SLACK, even=True)
    done = run(entry, place, f"bench:{entry.title}")
    assert (done.sold, done.taken, done.oversold, done.unreleased) == (400, 400, 0, 0)
    assert (done.counts, done.processes, len(done.waits)) == ([100] * 4, [2, 2], 400)
    assert done.uneven_times >= 1


# ---- results and targets ----


def account(*sales: list[int], **more: Any) -> Account:
    sold = sum(map(len, sales))
    return Account([*sales], [len(sales)], [7] * sold, sold, sold, 1000, **more)


def test_the_time_of_the_last_contender_is_compared_with_the_median() -> None:
    done = account([1050, 1100], [1060, 1100], [1010, 1150], even=True)
    assert done.uneven_times == 1.5
    assert judge(THREADS, [done], [])["uneven_times"] == 1.5
    assert account([1100], []).uneven_times == float("inf")
    assert "uneven_times" not in judge(THREADS, [replace(done, even=False)], [])


class Cycles:
    """A baseline that has these rates, one after the other."""

    def __init__(self, *rates: float) -> None:
        self.rates = [*rates]

    def run(self, seconds: float, limit: int) -> Slice:
        return Slice(array("q"), self.rates.pop(0))


def test_the_baseline_is_measured_before_and_after_a_run() -> None:
    baseline: Any = Cycles(100, 300)

    def sold() -> Account:
        assert baseline.rates == [300]
        return account([1000 + 10**9 // 50])

    done = run_beside(baseline, sold)
    assert (done.baseline, baseline.rates) == (200, [])
    assert judge(THREADS, [done, done], [])["baseline"]["median"] == pytest.approx(0.25)
    assert "baseline" not in judge(THREADS, [done, run_beside(None, lambda: account([1100]))], [])


def test_without_a_compiler_there_is_no_baseline(
    node: LocalNode, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    baseline = compiled([node.url])
    assert baseline
    with closing(baseline):
        assert baseline.run(0.01, 5).rate > 0

    def build() -> None:
        raise FileNotFoundError("cc")

    monkeypatch.setattr("bench.baselines.baseline.build", build)
    assert compiled([node.url]) is None
    assert "needs a C compiler: cc" in capsys.readouterr().err


def verdicts(entry: Entry, shape: tuple[int, int, int], *done: Account, **others: Account) -> dict[str, bool]:
    rows = {name.replace("_", "-"): [other] * len(done) for name, other in others.items()}
    return {one["target"]: one["met"] for one in targets(entry, shape, False, done, rows)}


def test_even_shares_are_sold_in_about_the_same_time() -> None:
    even = account([1100], [1100], [1109], even=True)
    assert verdicts(TASKS, (100, 1, 1), even) == {"time max/median <= 1.1": True}
    uneven = account([1100], [1100], [1120], even=True)
    assert verdicts(TASKS, (100, 1, 1), uneven) == {"time max/median <= 1.1": False}


def test_each_process_has_its_part_unless_the_shares_are_even_anyway() -> None:
    fair, unfair = (replace(account([1100] * 10, [1100] * few), processes=[1, 1]) for few in (6, 5))
    assert verdicts(THREADS, (100, 4, 1), fair) == {"processes min/max >= 0.6": True}
    assert verdicts(THREADS, (100, 4, 1), unfair) == {"processes min/max >= 0.6": False}
    assert verdicts(THREADS, (100, 4, 1), replace(fair, even=True)) == {}


# ---- one alone ----


def test_one_alone_has_its_durations(node: LocalNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stock_alone, "PLAN", Plan(passes=1, seconds=0.01))
    told: list[str] = []
    native, pure = stock_alone.measure(node.url, ("native", "pure"), 2, told.append, lambda: told.append(""))
    assert told == [
        "redbolt Lock, native, one contender alone",
        "",
        "redbolt Lock, pure, one contender alone",
        "",
    ]
    for row in (native, pure):
        assert not row["failed"]
        assert min(row["cycle_us"], row["transaction_us"], row["section_us"]) > 0
        assert len(row["times_cycle"]["per_pass"]) == 2
    assert "transaction us" in next(stock.lines(stock_alone.TITLE, [native, pure]))


def test_each_call_of_one_alone_does_its_work(node: LocalNode) -> None:
    lock = LIBRARIES["redbolt"]([node.url], {"engine": "pure"}).lock("bench:calls")
    with redis.Redis.from_url(node.url) as client:
        client.set("bench:calls:stock", 9)
        rows = stock_alone.calls(lock, client, "bench:calls:stock")
        left = []
        for row in rows:
            assert len(row.run(60, 2).took_ns) == 2
            left.append(client.get("bench:calls:stock"))
    assert left == [b"9", b"7", b"5"]


def test_an_engine_that_is_missing_or_fails_is_reported(
    node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lock(*words: object, **options: object) -> None:
        raise ImportError("no core")

    def measured() -> dict[str, Any]:
        return stock_alone.measure(node.url, ("native",), 1, lambda title: None, lambda: None)[0]

    monkeypatch.setattr(stock_alone, "PLAN", Plan(passes=1, seconds=0.01))
    monkeypatch.setattr("redbolt.Lock", lock)
    assert (measured()["notes"], measured()["failed"]) == (["not run: no core"], False)
    monkeypatch.setattr("redbolt.Lock", lambda *words, **options: None)
    assert measured()["notes"][0].startswith("**broke: AttributeError")
    assert measured()["failed"]
