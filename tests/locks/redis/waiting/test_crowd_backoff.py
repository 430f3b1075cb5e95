"""How a process detects a crowd, and how its waiters back off if they cannot use the server-side queue."""

from types import SimpleNamespace

import pytest

import redbolt
import redbolt.asyncio
from redbolt._base.clock import NEVER
from redbolt._locks.redis.waiting import crowds
from redbolt._locks.redis.waiting.crowds import Crowd, RaceCounter, max_ignore_ns
from tests.support.actors import each_api
from tests.support.clients import eventually
from tests.support.crowds import (
    LONG,
    MAX_IGNORE,
    SECOND_NS,
    TIMEOUT,
    add_user,
    end_waits,
    keeps_waiting,
)

MS = 1_000_000
START_NS = 1000 * SECOND_NS


# ---- the arithmetic, with the real limits ----


@pytest.fixture
def crowd(monkeypatch):
    """A new record, whose backoffs have no jitter."""
    monkeypatch.setattr(crowds, "jitter", lambda bound: 0)
    return Crowd()


def race(crowd, *times_ms):
    """Let one acquire enter a race at each of these times."""
    races = RaceCounter()
    for time_ms in times_ms:
        races.note_race(crowd, START_NS + time_ms * MS)


@pytest.mark.parametrize(
    ("times_ms", "until_ms"),
    [
        ((0, 1, 2), None),
        ((0, 1, 2, 3), 2003),
        ((0, 100, 200, 300), 2300),
        ((0, 100, 201, 301, 401), None),
        ((0, 1, 2, 3, 4, 500), 2004),
        (range(0, 3000, 333), None),
    ],
)
def test_three_lost_races_in_quick_succession_mark_a_crowd_for_two_seconds(crowd, times_ms, until_ms):
    race(crowd, *times_ms)
    assert crowd.until_ns == (0 if until_ms is None else START_NS + until_ms * MS)


def test_races_of_different_acquires_do_not_add_up(crowd):
    for start_ms in range(0, 30, 3):
        race(crowd, start_ms, start_ms + 1, start_ms + 2)
    assert crowd.until_ns == 0


@pytest.mark.parametrize(("left_ms", "ignore_ms"), [(0, 0), (300, 150), (1800, 900), (60_000, 900)])
def test_waiter_ignores_releases_for_at_most_900_ms_or_half_of_its_time(crowd, left_ms, ignore_ms):
    race(crowd, *range(0, 5000, 100))
    assert max_ignore_ns(left_ms * MS) == ignore_ms * MS
    assert crowd.take_backoff_ns(left_ms * MS) == ignore_ms * MS


def test_each_lost_race_in_a_crowd_adds_half_of_its_interval_to_the_backoff(crowd):
    race(crowd, 0, 10, 20, 30, 50, 90)
    assert crowd.take_backoff_ns(NEVER) == (10 + 20 + 40) // 2 * MS


def test_each_use_shortens_the_backoff_by_five_races_and_a_thirty_second(crowd):
    race(crowd, *range(0, 670, 10))
    backoffs = [crowd.take_backoff_ns(NEVER) for _ in range(15)]
    assert backoffs[:2] == [320 * MS, (320 - 5 * 5 - 10) * MS]
    assert backoffs == sorted(backoffs, reverse=True)
    assert backoffs[-1] == 0


def test_long_rush_does_not_delay_the_shortening(crowd):
    race(crowd, *range(0, 50_000, 100))
    assert crowd.take_backoff_ns(NEVER) == 900 * MS
    assert crowd.take_backoff_ns(NEVER) < 900 * MS


@pytest.mark.parametrize(("pause_ms", "backoff_ms"), [(1999, 40), (2000, 0)])
def test_new_crowd_starts_without_the_backoff_of_an_earlier_one(crowd, pause_ms, backoff_ms):
    race(crowd, *range(0, 101, 10))
    crowd.note_presence(START_NS + (100 + pause_ms) * MS)
    assert crowd.take_backoff_ns(NEVER) == backoff_ms * MS


def test_jitter_shortens_a_backoff_by_at_most_a_quarter(crowd, monkeypatch):
    monkeypatch.setattr(crowds, "jitter", lambda bound: bound)
    race(crowd, *range(0, 101, 10))
    assert crowd.take_backoff_ns(NEVER) == 30 * MS


# ---- redbolt's locks, for a user without channel permissions ----


@pytest.fixture
def locks(actors, valkey, clock, stretched_limits, monkeypatch):
    """Creates locks for that user, and starts their acquires. No change looks like a renewal."""
    monkeypatch.setattr("redbolt._locks.redis.waiting.key_watch._MIN_RENEWAL_INTERVAL_NS", LONG * SECOND_NS)
    add_user(valkey, "~*")
    url = f"redis://app:secret@{valkey.host}:{valkey.port}"
    module = redbolt if actors.api == "threads" else redbolt.asyncio
    calls = []

    def create(lock_type="Lock", *arguments):
        options = {"timeout": LONG, "sleep": LONG, "node_timeout": LONG, "engine": actors.engine_kind}
        return getattr(module, lock_type)(url, "name", *arguments, **options)

    def start(lock, blocking_timeout=LONG, actor=None):
        calls.append((actor or actors.new()).start(lambda: lock.acquire(blocking_timeout=blocking_timeout)))
        return calls[-1]

    yield SimpleNamespace(create=create, start=start)
    end_waits(calls, clock)


@pytest.fixture
def rare_polls(monkeypatch):
    """A waiter does not poll during its backoff."""
    monkeypatch.setattr("redbolt._locks.redis.waiting.wait_loop._CROWD_POLL_NS", LONG * SECOND_NS)


@each_api
@pytest.mark.usefixtures("rare_polls")
def test_lock_backs_off_after_losing_races(locks, contenders, crowd_backoffs, clock, monkeypatch):
    # The backoff is half the time between two races. Stretch that time, so that only the clock ends it.
    note_lost_race = Crowd.note_lost_race
    monkeypatch.setattr(
        Crowd, "note_lost_race", lambda crowd, _: note_lost_race(crowd, 2 * MAX_IGNORE * SECOND_NS)
    )
    acquiring = locks.start(locks.create())
    contenders.await_watcher()
    assert crowd_backoffs == []

    def win_race():
        if contenders.is_watched():
            contenders.acquire()
        return crowd_backoffs

    (backoff,) = eventually(win_race, 10, "the waiter backs off")
    assert backoff > MAX_IGNORE / 2
    contenders.release()
    assert keeps_waiting(acquiring)

    clock(backoff)
    assert acquiring.result(TIMEOUT)


@each_api
@pytest.mark.parametrize(("timeout", "max_backoff"), [(LONG, MAX_IGNORE), (50, 25)])
@pytest.mark.usefixtures("after_rush", "rare_polls")
def test_lock_ignores_a_release_during_its_backoff(
    locks, contenders, crowd_backoffs, clock, timeout, max_backoff
):
    acquiring = locks.start(locks.create(), timeout)
    (backoff,) = eventually(lambda: crowd_backoffs, 10, "the waiter backs off")
    assert max_backoff / 2 < backoff <= max_backoff
    contenders.release()
    assert keeps_waiting(acquiring)

    clock(backoff)
    assert acquiring.result(TIMEOUT)


@each_api
@pytest.mark.usefixtures("after_rush", "rare_polls")
def test_lock_backs_off_only_once_behind_a_holder_that_keeps_extending(
    locks, contenders, crowd_backoffs, clock
):
    acquiring = locks.start(locks.create())
    eventually(lambda: crowd_backoffs, 10, "the waiter backs off")
    clock(MAX_IGNORE)
    for _ in range(10):
        contenders.await_watcher()
        contenders.client.expire("name", LONG)
    contenders.release()
    assert acquiring.result(TIMEOUT)
    assert len(crowd_backoffs) == 1


@each_api
@pytest.mark.usefixtures("after_rush")
def test_backoff_does_not_keep_a_free_lock_from_the_other_waiters_of_the_process(
    locks, actors, contenders, crowd_backoffs
):
    actor = actors.new()
    lock = locks.create()
    first = locks.start(lock, actor=actor)
    releasing = actor.start(lock.release)
    eventually(lambda: crowd_backoffs, 10, "the first waiter backs off")
    contenders.release()

    assert locks.start(locks.create(), MAX_IGNORE / 2).result(TIMEOUT)
    contenders.release()  # in case the second waiter was the first to acquire
    assert first.result(TIMEOUT)
    releasing.result(TIMEOUT)


SHARED_LOCKS = {
    "reader": lambda create: (create("ReadWriteLock").write, create("ReadWriteLock").read),
    "writer": lambda create: (create("ReadWriteLock").read, create("ReadWriteLock").write),
    "semaphore": lambda create: (create("Semaphore", 1), create("Semaphore", 1)),
}


@each_api
@pytest.mark.parametrize("waiter", SHARED_LOCKS)
@pytest.mark.usefixtures("after_rush", "rare_polls")
def test_shared_locks_never_back_off(locks, actors, contenders, crowd_backoffs, waiter):
    contenders.release()
    held, wanted = SHARED_LOCKS[waiter](locks.create)
    holder = actors.new()
    assert locks.start(held, actor=holder).result(TIMEOUT)
    acquiring = locks.start(wanted)
    eventually(lambda: contenders.is_watched() or crowd_backoffs, 10, "the waiter watches the key")
    assert keeps_waiting(acquiring)

    holder.do(held.release)
    assert acquiring.result(TIMEOUT)
    assert crowd_backoffs == []
