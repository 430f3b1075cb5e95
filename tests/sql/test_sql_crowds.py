"""Many callers at once: time in the line is no silence, and neither threads nor connections grow."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import redbolt.asyncio.sql
from redbolt import LockError, NodesUnavailable
from redbolt._base.clock import now_ns
from redbolt._sql.database import Database
from redbolt._sql.priority_lock import PriorityLock, Purpose
from redbolt.sql import Lock
from tests.support.clients import eventually
from tests.support.many_tasks import ManyTasks
from tests.support.timing_checks import timing_check

MOST_THREADS = 12  # the workers, that for renewals, and those that connect
LEASE = 10  # the database then has a second for an answer


def names(count):
    return [f"order:{number}" for number in range(count)]


@pytest.mark.timing
@pytest.mark.parametrize("api", ["threads", "tasks"])
def test_a_line_that_is_longer_than_the_patience_gives_no_error(proxy, api):
    def in_thread(name):
        with Lock(proxy.url, name, LEASE, blocking=False):
            threads.wait(30)

    async def in_task(name):
        async with redbolt.asyncio.sql.Lock(proxy.url, name, LEASE, blocking=False):
            await tasks.wait()

    threads = threading.Barrier(60)
    tasks = asyncio.Barrier(60)
    assert not Lock(proxy.url, "first").locked()
    proxy.delay(0.012, 0.012)
    with timing_check(LockError):
        if api == "threads":
            with ThreadPoolExecutor(60) as pool:
                list(pool.map(in_thread, names(60)))
        else:
            asyncio.run(ManyTasks().gather(map(in_task, names(60))))
        assert proxy.connections <= 2


def test_tasks_on_one_name_enter_in_order_and_share_a_few_threads(database):
    crowd = ManyTasks()
    fences = asyncio.run(crowd.pass_through(partial(redbolt.asyncio.sql.Lock, database.url), ["job"] * 100))
    assert fences == sorted(set(fences))
    assert crowd.threads <= MOST_THREADS


def test_tasks_that_wait_for_held_locks_share_a_few_threads(database):
    crowd = ManyTasks()
    assert asyncio.run(crowd.wait_for_held(partial(redbolt.asyncio.sql.Lock, database.url), names(100))) == 50
    assert crowd.threads <= MOST_THREADS


@pytest.mark.timing
def test_tasks_do_not_take_turns_in_waiting_for_a_silent_server(proxy):
    async def fail(name):
        lock = redbolt.asyncio.sql.Lock(proxy.url, name, LEASE)
        with pytest.raises(NodesUnavailable):
            await (lock.locked() if name.endswith("0") else lock.acquire(blocking=False))

    crowd = ManyTasks()
    assert not Lock(proxy.url, "first").locked()
    proxy.hold()
    with timing_check(TimeoutError):
        asyncio.run(asyncio.wait_for(crowd.gather(map(fail, names(200))), 6))
    assert crowd.threads <= MOST_THREADS


def test_many_leases_are_renewed_by_few_statements_and_a_lost_one_is_noticed(database, clock, monkeypatch):
    def counted(self, statement, *arguments, **options):
        sent.append(statement)
        return run(self, statement, *arguments, **options)

    sent = []
    run = Database.run
    lost, *kept = locks = [Lock(database.url, name, 300) for name in names(64)]
    assert all(lock.acquire() for lock in locks)
    database.admin("DELETE FROM redbolt_locks WHERE name = 'order:0'")
    expiries = database.admin("SELECT max(expires) FROM redbolt_locks")

    monkeypatch.setattr(Database, "run", counted)
    clock(101)
    eventually(lambda: not lost.held and all(lock.left() > 250 for lock in kept), 20)
    assert database.admin("SELECT min(expires) FROM redbolt_locks") > expiries
    assert len(sent) < 25
    for lock in kept:
        lock.release()


def test_leases_that_fall_due_during_a_round_are_renewed_together_too(database, clock, monkeypatch):
    def slow(self, statement, *arguments, **options):
        if statement == self.statements.renew and not singles:
            clock(60)
        singles.extend([statement] * (statement == self.statements.renew))
        return run(self, statement, *arguments, **options)

    singles = []
    run = Database.run
    first, *others = [Lock(database.url, name, 300) for name in names(21)]
    assert first.acquire()
    clock(50)
    assert all(lock.acquire() for lock in others)

    monkeypatch.setattr(Database, "run", slow)
    clock(51)
    eventually(lambda: singles and all(lock.left() > 250 for lock in others), 20)
    assert len(singles) < 5
    for lock in (first, *others):
        lock.release()


def test_a_release_goes_first_and_calls_take_turns_with_polls():
    def take_turn(purpose):
        assert turns.wait(purpose, lambda: standing.add(threading.get_ident()) or now_ns() + 10**10)
        served.append(purpose)
        turns.lock.release()

    turns = PriorityLock()
    standing = set()
    served = []
    poll, call, release = Purpose.POLL, Purpose.CALL, Purpose.RELEASE
    with ThreadPoolExecutor(6) as pool, turns.lock:
        for count, purpose in enumerate([poll, poll, poll, call, call, release], 1):
            pool.submit(take_turn, purpose)
            eventually(lambda count=count: len(standing) == count)
    assert served == [poll, release, call, poll, call, poll]
