"""A transaction that outlasts the lock that it has verified, as in a TestCase or under ATOMIC_REQUESTS."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import redbolt
import redbolt.asyncio.sql
from redbolt import LockError, LockLost, LockTimeout
from redbolt._holders.callers import calling_thread
from redbolt._sql.pinned_rows import pins_by_owner
from redbolt.jobs import job_lock
from redbolt.sql import Lock, MultiLock, ReentrantLock
from tests.support.clients import eventually
from tests.support.timing_checks import timing_check


@pytest.fixture
def connection(database):
    with closing(database.connect()) as made:
        made.cursor().execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        yield made


def sell(database, connection, name="chair", timeout=30):
    """Returns the fence."""
    with Lock(database.url, name, timeout, blocking_timeout=10) as lock:
        lock.verify(connection)
        return lock.fence


def rival_enters(database, name="chair", wait=0):
    def enter():
        lock = Lock(database.url, name)
        return lock.acquire(blocking_timeout=wait) and not lock.release()

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(enter).result()


@pytest.mark.gate
def test_only_the_caller_enters_again_until_the_commit(database, connection):
    fence = sell(database, connection)
    url = database.url
    for lock in (
        Lock(url, "chair"),
        ReentrantLock(url, "chair"),
        MultiLock(Lock(url, "chair"), Lock(url, "lamp")),
    ):
        assert not rival_enters(database)
        assert lock.acquire(blocking_timeout=10)
        assert not rival_enters(database)
        lock.verify(connection)
        lock.release()
    assert sell(database, connection) == fence

    connection.commit()
    assert sell(database, connection) > fence
    connection.commit()
    assert rival_enters(database, wait=10)


def test_the_second_hold_is_a_lease_that_outlasts_the_transaction(database, connection):
    sell(database, connection)
    with Lock(database.url, "chair", blocking_timeout=10) as lock:
        connection.rollback()
        assert not rival_enters(database, wait=0.3)  # time enough for a late release of the first hold
        assert lock.owned()
    assert rival_enters(database)


def test_the_caller_passes_a_waiter_of_its_own_process(database, connection):
    with ThreadPoolExecutor(1) as pool:
        with Lock(database.url, "chair") as lock:
            rival = pool.submit(rival_enters, database, wait=20)
            eventually(lambda: database.admin("SELECT 1 FROM redbolt_locks WHERE heir_until > 0"), 10)
            lock.verify(connection)
        sell(database, connection)
        assert not rival.done()
        connection.commit()
        assert rival.result()


def test_a_pin_of_somebody_else_lets_nobody_in(database, connection):
    sell(database, connection)
    connection.commit()
    connection.cursor().execute("SELECT 1")  # a later transaction
    with closing(database.connect()) as other, ThreadPoolExecutor(1) as pool:
        pool.submit(sell, database, other).result()
        assert not Lock(database.url, "chair").acquire(blocking_timeout=0.1)


@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
@pytest.mark.optional
@pytest.mark.gate
def test_a_closed_connection_pins_nothing(database, connection):
    """A rival locks the row for a moment in each attempt. That must not look like the caller's own pin."""
    with closing(database.connect()) as closed:
        fence = sell(database, closed)
        closed.commit()

    connection.execute("SELECT 1 FROM redbolt_locks FOR KEY SHARE")
    assert not Lock(database.url, "chair").acquire(blocking_timeout=0.1)
    connection.commit()
    assert sell(database, connection) > fence


def test_the_next_request_of_a_pooled_thread_is_kept_out(database, connection):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(sell, database, connection).result()
        assert not pool.submit(Lock(database.url, "chair").acquire, blocking_timeout=0.1).result()


def test_a_job_does_not_enter_by_a_pin(database, connection):
    sell(database, connection)
    lock, _ = job_lock(Lock, database.url, "chair", 3600, {})
    assert not lock.acquire(blocking_timeout=0.1)


def test_a_second_transaction_of_the_caller_cannot_verify(database, connection):
    sell(database, connection)
    with closing(database.connect()) as other, pytest.raises(LockError, match="another open transaction"):
        sell(database, other)


def test_the_pins_of_ended_transactions_are_forgotten(database, connection):
    for number in range(5):
        sell(database, connection, f"chair:{number}")
        connection.commit()
        assert rival_enters(database, f"chair:{number}", wait=10)
    assert len(pins_by_owner[calling_thread().owner]) <= 2


def test_only_the_same_task_enters_again(database):
    driver = "aiomysql" if database.kind == "mysql" else "asyncpg"

    async def main():
        engine = create_async_engine(database.url.replace("://", f"+{driver}://"))
        lock = redbolt.asyncio.sql.Lock(engine, "chair", blocking=False)

        async def rival():
            return await lock.acquire(blocking=True, blocking_timeout=0.1)

        async with AsyncSession(engine) as session:
            for _ in range(3):
                async with lock:
                    await lock.verify(session)
                assert not await asyncio.create_task(rival())
        await engine.dispose()

    asyncio.run(main())


@pytest.mark.timing
def test_transactions_that_wait_for_each_other_get_an_error(database):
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
def test_a_wait_for_a_holder_or_for_a_short_pin_goes_on(database, connection):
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
        assert not rival_enters(database, wait=0.3)
        connection.commit()
        with timing_check(LockError):
            assert waiter.result()


DJANGO = """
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


def test_a_test_case_of_django_sells_twice(database):
    command = [sys.executable, "-c", DJANGO, database.kind, str(database.port)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert "Ran 2 tests" in done.stderr
