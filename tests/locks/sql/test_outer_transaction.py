"""Transactions that call `verify` and stay open after the release, as under Django's ATOMIC_REQUESTS.

Until it ends, such a transaction *pins* the lock: it holds a row lock on the lock's row.
"""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import redbolt
import redbolt.asyncio.sql
from redbolt import LockError, LockLost, LockTimeout, NodesUnavailable
from redbolt._locks.holders.callers import calling_thread
from redbolt._locks.sql.pinned_rows import pins_by_owner
from redbolt._services.jobs.once import job_lock
from redbolt.sql import Lock, MultiLock, ReentrantLock
from tests.support import forked
from tests.support.clients import eventually
from tests.support.timing_checks import timing_check


@pytest.fixture
def connection(database):
    with closing(database.connect()) as connection:
        connection.cursor().execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        yield connection


def sell(database, connection, name="chair", timeout=30):
    """Acquire the lock, verify it in the connection's transaction, release it, and return the fence."""
    with Lock(database.url, name, timeout, blocking_timeout=10) as lock:
        lock.verify(connection)
        return lock.fence


def can_contender_acquire(database, name="chair", wait=0):
    def enter():
        lock = Lock(database.url, name)
        return lock.acquire(blocking_timeout=wait) and not lock.release()

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(enter).result()


@pytest.mark.gate
def test_only_the_verifying_caller_can_reacquire_before_the_commit(database, connection):
    fence = sell(database, connection)
    url = database.url
    for lock in (
        Lock(url, "chair"),
        ReentrantLock(url, "chair"),
        MultiLock(Lock(url, "chair"), Lock(url, "lamp")),
    ):
        assert not can_contender_acquire(database)
        assert lock.acquire(blocking_timeout=10)
        assert not can_contender_acquire(database)
        lock.verify(connection)
        lock.release()
    assert sell(database, connection) == fence

    connection.commit()
    assert sell(database, connection) > fence
    connection.commit()
    assert can_contender_acquire(database, wait=10)


def test_reacquired_lock_stays_held_after_the_transaction_ends(database, connection):
    sell(database, connection)
    with Lock(database.url, "chair", blocking_timeout=10) as lock:
        connection.rollback()
        # Wait long enough to notice if the deferred release of the first acquisition frees the lock.
        assert not can_contender_acquire(database, wait=0.3)
        assert lock.owned()
    assert can_contender_acquire(database)


def test_verifying_caller_reacquires_ahead_of_a_waiter_in_its_process(database, connection):
    with ThreadPoolExecutor(1) as pool:
        with Lock(database.url, "chair") as lock:
            contender = pool.submit(can_contender_acquire, database, wait=20)
            eventually(lambda: database.admin("SELECT 1 FROM redbolt_locks WHERE heir_until > 0"), 10)
            lock.verify(connection)
        sell(database, connection)
        assert not contender.done()
        connection.commit()
        assert contender.result()


def test_open_transaction_of_another_caller_blocks_the_acquire(database, connection):
    sell(database, connection)
    connection.commit()
    connection.cursor().execute("SELECT 1")  # starts a new transaction, which has verified nothing
    with closing(database.connect()) as other, ThreadPoolExecutor(1) as pool:
        pool.submit(sell, database, other).result()
        assert not Lock(database.url, "chair").acquire(blocking_timeout=0.1)


@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
@pytest.mark.optional
@pytest.mark.gate
def test_verify_on_a_since_closed_connection_does_not_allow_reentry(database, connection):
    """A contender's attempt briefly locks the row. The caller must not mistake that for its own row lock."""
    with closing(database.connect()) as closed:
        fence = sell(database, closed)
        closed.commit()

    connection.execute("SELECT 1 FROM redbolt_locks FOR KEY SHARE")
    assert not Lock(database.url, "chair").acquire(blocking_timeout=0.1)
    connection.commit()
    assert sell(database, connection) > fence


def test_next_request_on_a_pooled_thread_cannot_reacquire_before_the_commit(database, connection):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(sell, database, connection).result()
        assert not pool.submit(Lock(database.url, "chair").acquire, blocking_timeout=0.1).result()


def test_job_lock_cannot_reacquire_before_the_commit(database, connection):
    sell(database, connection)
    lock, _ = job_lock(Lock, database.url, "chair", 3600, {})
    assert not lock.acquire(blocking_timeout=0.1)


def test_verify_raises_if_the_caller_has_verified_in_another_open_transaction(database, connection):
    sell(database, connection)
    with closing(database.connect()) as other, pytest.raises(LockError, match="another open transaction"):
        sell(database, other)


def test_pins_of_ended_transactions_do_not_accumulate(database, connection):
    for number in range(5):
        sell(database, connection, f"chair:{number}")
        connection.commit()
        assert can_contender_acquire(database, f"chair:{number}", wait=10)
    assert len(pins_by_owner[calling_thread().owner]) <= 2


def test_only_the_verifying_task_can_reacquire_before_the_commit(database):
    driver = "aiomysql" if database.kind == "mysql" else "asyncpg"

    async def main():
        engine = create_async_engine(database.url.replace("://", f"+{driver}://"))
        lock = redbolt.asyncio.sql.Lock(engine, "chair", blocking=False)

        async def contender():
            return await lock.acquire(blocking=True, blocking_timeout=0.1)

        async with AsyncSession(engine) as session:
            for _ in range(3):
                async with lock:
                    await lock.verify(session)
                assert not await asyncio.create_task(contender())
        await engine.dispose()

    asyncio.run(main())


@pytest.mark.timing
def test_deadlocked_transactions_raise_lock_timeout(database):
    both_have_one = threading.Barrier(2, timeout=20)

    def request(first, second):
        with closing(database.connect()) as connection:
            try:
                sell(database, connection, first, timeout=1)
                both_have_one.wait()
                with Lock(database.url, second, 1, blocking_timeout=20):
                    return "entered"
            except LockTimeout as error:
                return str(error)

    with ThreadPoolExecutor(2) as pool, timing_check(LockLost):
        outcomes = list(pool.map(request, ["chair", "lamp"], ["lamp", "chair"]))
    errors = [outcome for outcome in outcomes if outcome != "entered"]
    assert errors
    assert all("an open transaction has called verify()" in error for error in errors)


@pytest.mark.timing
def test_waiting_for_a_holder_or_a_short_transaction_is_not_a_deadlock(database, connection):
    def wait():
        with Lock(database.url, "chair", 1):
            return True

    def has_waited(seconds):
        waited = f"SELECT 1 FROM redbolt_locks WHERE heir_until - heir_since > {seconds + 1} * 1000000"
        return waiter.done() or database.admin(waited)

    with ThreadPoolExecutor(1) as pool:
        with Lock(database.url, "chair") as lock:
            waiter = pool.submit(wait)
            eventually(lambda: has_waited(1.5), 20)
            lock.verify(connection)
        assert not can_contender_acquire(database, wait=0.3)
        connection.commit()
        with timing_check(LockError):
            assert waiter.result()


DJANGO_PROGRAM = """
import sys, unittest, django, pymysql, redbolt.sql
from django.conf import settings
from django.db import connection, transaction
from django.test import TestCase

pymysql.install_as_MySQLdb()
login = {"NAME": "shop", "USER": "shop", "PASSWORD": "secret", "HOST": "127.0.0.1", "PORT": sys.argv[2]}
settings.configure(DATABASES={"default": {"ENGINE": f"django.db.backends.{sys.argv[1]}", **login}})
django.setup()
connection.cursor().execute("CREATE TABLE stock AS SELECT 9 AS amount")

def sell(**options):
    with redbolt.sql.Lock(connection, "chair", **options) as lock, transaction.atomic():
        cursor = connection.cursor()
        cursor.execute("UPDATE stock SET amount = amount - 1")
        cursor.execute("SELECT amount FROM stock")
        lock.verify(connection)
        return cursor.fetchone()[0]

class Sales(TestCase):
    @classmethod
    def setUpTestData(cls):
        connection.cursor().execute("UPDATE stock SET amount = 5")

    def test_twice(self):
        self.assertEqual([sell(), sell()], [4, 3])

    def test_without_waiting(self):
        self.assertEqual([sell(), sell(blocking=False)], [4, 3])

unittest.main(argv=["sales"])
"""


def test_django_test_case_can_acquire_and_verify_a_lock_twice(database):
    command = [sys.executable, "-c", DJANGO_PROGRAM, database.kind, str(database.port)]
    done = forked.run(command, preload=forked.DJANGO, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert "Ran 2 tests" in done.stderr


def evict(database):
    row = Lock(database.url, "chair")._session_backend
    row.evict(*row.entries())


@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
@pytest.mark.optional
def test_evicted_holder_reacquires_through_its_open_transaction(database, connection):
    """Only PostgreSQL lets a pinned row lose its token."""
    lock = Lock(database.url, "chair", blocking_timeout=10)
    assert lock.acquire()
    lock.verify(connection)
    fence = lock.fence
    evict(database)
    assert not lock.owned()
    assert not can_contender_acquire(database)

    assert lock.acquire()
    assert lock.fence == fence
    connection.commit()
    assert not can_contender_acquire(database)
    lock.release()
    assert can_contender_acquire(database)


def test_holder_evicted_after_its_commit_reacquires_with_a_new_fence(database, connection):
    """The pin outlives its transaction, because the connection is in the next one."""
    lock = Lock(database.url, "chair", blocking_timeout=10)
    assert lock.acquire()
    lock.verify(connection)
    fence = lock.fence
    connection.commit()
    connection.cursor().execute("SELECT 1")
    evict(database)
    assert not lock.owned()

    assert lock.acquire()
    assert lock.fence > fence
    lock.verify(connection)
    lock.release()
    connection.commit()
    assert can_contender_acquire(database, wait=10)


@pytest.mark.parametrize("database", ["mariadb"], indirect=True)
@pytest.mark.optional
@pytest.mark.slow
def test_pinned_row_on_mysql_cannot_be_evicted(database, connection):
    with Lock(database.url, "chair", 10) as lock:
        lock.verify(connection)
        with pytest.raises(NodesUnavailable, match="a transaction has locked its row"):
            evict(database)
        assert lock.owned()
        connection.commit()
