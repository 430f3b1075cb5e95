"""Many concurrent callers: queueing time causes no timeout, and threads and connections stay bounded."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import redbolt.asyncio.sql
from redbolt import LockError, NodesUnavailable
from redbolt._base.clock import now_ns
from redbolt._locks.sql.database import Database
from redbolt._locks.sql.priority_lock import PriorityLock, Purpose
from redbolt.sql import Lock
from tests.support.clients import eventually
from tests.support.many_tasks import ManyTasks
from tests.support.timing_checks import timing_check

MAX_THREADS = 12  # the workers, the renewal thread and the connecting threads
TTL = 10  # gives the database one second to reply


def names(count):
    return [f"order:{number}" for number in range(count)]


@pytest.mark.timing
@pytest.mark.parametrize("api", ["threads", "tasks"])
def test_queueing_longer_than_the_reply_timeout_raises_no_error(proxy, api):
    def in_thread(name):
        with Lock(proxy.url, name, TTL, blocking=False):
            threads.wait(30)

    async def in_task(name):
        async with redbolt.asyncio.sql.Lock(proxy.url, name, TTL, blocking=False):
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
    callers = ManyTasks()
    fences = asyncio.run(callers.pass_through(partial(redbolt.asyncio.sql.Lock, database.url), ["job"] * 100))
    assert fences == sorted(set(fences))
    assert callers.threads <= MAX_THREADS


def test_tasks_that_wait_for_held_locks_share_a_few_threads(database):
    callers = ManyTasks()
    assert (
        asyncio.run(callers.wait_for_held(partial(redbolt.asyncio.sql.Lock, database.url), names(100))) == 50
    )
    assert callers.threads <= MAX_THREADS


@pytest.mark.timing
def test_tasks_time_out_concurrently_on_an_unresponsive_server(proxy):
    async def fail(name):
        lock = redbolt.asyncio.sql.Lock(proxy.url, name, TTL)
        with pytest.raises(NodesUnavailable):
            await (lock.locked() if name.endswith("0") else lock.acquire(blocking=False))

    callers = ManyTasks()
    assert not Lock(proxy.url, "first").locked()
    proxy.hold()
    with timing_check(TimeoutError):
        asyncio.run(asyncio.wait_for(callers.gather(map(fail, names(200))), 6))
    assert callers.threads <= MAX_THREADS


def test_renewals_are_batched_and_detect_a_lost_lease(database, clock, monkeypatch):
    def recording_run(self, statement, *arguments, **options):
        sent.append(statement)
        return run(self, statement, *arguments, **options)

    sent = []
    run = Database.run
    lost, *still_held = locks = [Lock(database.url, name, 300) for name in names(64)]
    assert all(lock.acquire() for lock in locks)
    database.admin("DELETE FROM redbolt_locks WHERE name = 'order:0'")
    expiries = database.admin("SELECT max(expires) FROM redbolt_locks")

    monkeypatch.setattr(Database, "run", recording_run)
    clock(101)
    eventually(lambda: not lost.held and all(lock.left() > 250 for lock in still_held), 20)
    assert database.admin("SELECT min(expires) FROM redbolt_locks") > expiries
    assert len(sent) < 25
    for lock in still_held:
        lock.release()


def test_leases_that_become_due_during_a_renewal_are_batched(database, clock, monkeypatch):
    def slow_run(self, statement, *arguments, **options):
        if statement == self.statements.renew and not single_renewals:
            clock(60)
        single_renewals.extend([statement] * (statement == self.statements.renew))
        return run(self, statement, *arguments, **options)

    single_renewals = []
    run = Database.run
    first, *others = [Lock(database.url, name, 300) for name in names(21)]
    assert first.acquire()
    clock(50)
    assert all(lock.acquire() for lock in others)

    monkeypatch.setattr(Database, "run", slow_run)
    clock(51)
    eventually(lambda: single_renewals and all(lock.left() > 250 for lock in others), 20)
    assert len(single_renewals) < 5
    for lock in (first, *others):
        lock.release()


def test_connection_serves_releases_first_and_alternates_calls_with_polls():
    def use_connection(purpose):
        assert queue.wait(purpose, lambda: waiting.add(threading.get_ident()) or now_ns() + 10**10)
        served.append(purpose)
        queue.lock.release()

    queue = PriorityLock()
    waiting = set()
    served = []
    poll, call, release = Purpose.POLL, Purpose.CALL, Purpose.RELEASE
    with ThreadPoolExecutor(6) as pool, queue.lock:
        for count, purpose in enumerate([poll, poll, poll, call, call, release], 1):
            pool.submit(use_connection, purpose)
            eventually(lambda count=count: len(waiting) == count)
    assert served == [poll, release, call, poll, call, poll]
