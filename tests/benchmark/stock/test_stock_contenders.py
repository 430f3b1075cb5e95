"""The stock benchmark: its contenders, and how it creates redbolt's locks."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

from bench.harness.contenders import LIBRARIES, Holder, Library, Unfit
from bench.stock.command import judge
from bench.stock.worker import Market, Shelf, Tally, contend, tries_and_grants
from tests.benchmark.stock.helpers import LOCK, account
from tests.support.clients import SLACK

LONG_NS = 600 * 10**9


# ---- a contender ----


class Stock:
    """A stock in memory. With ``together``, a read returns only when all contenders have read."""

    def __init__(self, left: int, together: threading.Barrier | None = None) -> None:
        self.value = left
        self._together = together

    def left(self) -> int:
        value = self.value
        if self._together and value:
            self._together.wait(10 * SLACK)
        return value

    def put(self, left: int) -> None:
        self.value = left


class Fake:
    """A lock that returns or raises the given answers, then always grants."""

    def __init__(self, *answers: bool | Exception, release: Exception | None = None) -> None:
        self._answers = [*answers]
        self._release = release
        self.released = 0

    def acquire(self) -> bool:
        answer = self._answers.pop(0) if self._answers else True
        if isinstance(answer, Exception):
            raise answer
        return answer

    def release(self) -> None:
        self.released += 1
        if self._release:
            raise self._release


class Away(Exception):
    pass


class Unsure(Exception):
    pass


def library(make: Callable[[str], Holder]) -> Library:
    return Library(make, (Away,), (Unsure,))


def market(most: int = 1000, until_ns: int | None = None) -> Market:
    return Market(time.monotonic_ns() + LONG_NS if until_ns is None else until_ns, most)


def sell(lock: Fake, shelf: Shelf, where: Market) -> Tally:
    return contend(lock, library(lambda key: lock), shelf, where)


def test_a_contender_sells_until_the_stock_is_empty_and_notifies_the_others() -> None:
    lock, shelf, where = Fake(), Stock(3), market()
    tally = sell(lock, shelf, where)
    assert (len(tally.sold_ns), len(tally.wait_ns), shelf.value, lock.released) == (3, 3, 0, 4)
    assert [*tally.sold_ns] == sorted(tally.sold_ns)
    assert not where.open()
    assert len(sell(Fake(), Stock(3), where).sold_ns) == 0


def test_a_contender_stops_at_its_most_and_when_the_time_is_over() -> None:
    assert len(sell(Fake(), Stock(5), market(most=2)).sold_ns) == 2
    assert len(sell(Fake(), Stock(5), market(until_ns=0)).sold_ns) == 0


def test_an_acquire_without_the_lock_is_counted_and_tried_again() -> None:
    lock, shelf = Fake(False, Away(), True, False), Stock(2)
    tally = sell(lock, shelf, market())
    assert (tally.gave_up, len(tally.sold_ns), shelf.value) == (3, 2, 0)
    assert lock.released == 3  # failed acquires are not released


def test_a_release_that_fails_is_counted() -> None:
    tally = sell(Fake(release=Unsure()), Stock(2), market())
    assert (tally.unreleased, len(tally.sold_ns)) == (3, 2)


@pytest.mark.parametrize("lock", [Fake(KeyError()), Fake(release=KeyError())], ids=["acquire", "release"])
def test_any_other_error_is_not_swallowed(lock: Fake) -> None:
    with pytest.raises(KeyError):
        sell(lock, Stock(2), market())


def test_the_lock_is_released_if_a_stock_update_fails() -> None:
    class Broken(Stock):
        def put(self, left: int) -> None:
            raise ConnectionError

    lock = Fake()
    with pytest.raises(ConnectionError):
        sell(lock, Broken(2), market())
    assert lock.released == 1


def test_two_that_read_before_either_has_written_sell_the_same_piece_twice() -> None:
    shelf, where = Stock(4, threading.Barrier(2)), market()
    with ThreadPoolExecutor(2) as pool:
        done = [pool.submit(sell, Fake(), shelf, where) for _ in range(2)]
        tallies = [each.result() for each in done]
    assert [len(tally.sold_ns) for tally in tallies] == [4, 4]
    found = account(*([*tally.sold_ns] for tally in tallies), taken=4 - shelf.value)
    assert found.oversold == 4
    assert judge(LOCK, [found], [])["failed"]


def test_tries_and_grants_are_those_of_each_queue_once() -> None:
    one, two = SimpleNamespace(tries=5, grants=2), SimpleNamespace(tries=1, grants=1)
    locks: list[Any] = [SimpleNamespace(_queue=queue) for queue in (one, two, one)]
    assert tries_and_grants(locks) == {"tries": 6, "grants": 3}
    assert tries_and_grants([*locks, Fake(), *[SimpleNamespace(_queue=None)]]) == {"tries": 6, "grants": 3}
    assert tries_and_grants([Fake()]) == {}


# ---- how redbolt's locks are made ----


class Made:
    """A lock that records its arguments."""

    def __init__(
        self,
        client: str,
        name: str,
        *,
        timeout: float,
        engine: str,
        local_queue: bool = True,
        renew: bool | None = None,
    ) -> None:
        self.words = (client, name, timeout, engine, local_queue)
        self.renew = renew


class Older(Made):
    """A lock of an older redbolt, without the options ``local_queue`` and ``renew``."""

    __slots__ = ()

    def __init__(self, client: str, name: str, *, timeout: float, engine: str) -> None:
        super().__init__(client, name, timeout=timeout, engine=engine)


def made(monkeypatch: pytest.MonkeyPatch, kind: type[Made], **options: Any) -> tuple[Any, Library]:
    monkeypatch.setattr("redbolt.Lock", kind)
    library = LIBRARIES["redbolt"](["redis://127.0.0.1:7"], {"engine": "pure", **options})
    return library.lock("key"), library


def test_a_lock_without_its_queue_is_made_where_redbolt_knows_that(monkeypatch: pytest.MonkeyPatch) -> None:
    assert made(monkeypatch, Made)[0].words == ("redis://127.0.0.1:7", "key", 10, "pure", True)
    assert made(monkeypatch, Made, local_queue=False)[0].words[-1] is False
    assert made(monkeypatch, Older)[0].words[-1] is True
    with pytest.raises(Unfit, match="no local_queue"):
        made(monkeypatch, Older, local_queue=False)


def test_renewal_is_enabled_only_if_the_redbolt_version_supports_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lock, library = made(monkeypatch, Made, renewed=True)
    assert lock.renew is True
    assert library.notes == set()
    assert made(monkeypatch, Made)[0].renew is None
    lock, library = made(monkeypatch, Older, renewed=True)
    assert lock.renew is None
    assert [*library.notes] == ["this redbolt knows no renewed leases: they are fixed"]
