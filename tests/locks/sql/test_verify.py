"""`verify` in the transactions of each library, and the settings that locks take from SQLAlchemy."""

import asyncio
import sys
from contextlib import closing, nullcontext
from types import SimpleNamespace

import aiomysql
import asyncpg
import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import redbolt
import redbolt.asyncio.sql
from redbolt import LockError, LockLost, LockNotOwned
from redbolt.sql import Lock, MultiLock
from tests.support import forked
from tests.support.clients import eventually
from tests.support.timing_checks import timing_check


def is_acquire_refused(database, name="stock"):
    """Return whether a non-blocking acquire is refused. The attempt never waits for a transaction."""
    lock = Lock(database.url, name)
    return not lock.acquire(blocking=False) or bool(lock.release())


def expire(database):
    """Let the lease expire as if its holder were paused. The server's clock cannot be moved."""
    redbolt.close()  # ends the renewal
    eventually(lambda: not Lock(database.url, "stock").locked(), 20)


@pytest.mark.timing
def test_verify_blocks_other_callers_until_the_commit_despite_lease_expiry(database):
    lock = Lock(database.url, "stock", 2)
    with closing(database.connect()) as connection:
        assert lock.acquire()
        with timing_check(redbolt.LockLost):
            lock.verify(connection)
        expire(database)
        assert is_acquire_refused(database)
        with timing_check():
            assert not is_acquire_refused(database, "another")
        connection.commit()
        with timing_check():
            assert not is_acquire_refused(database)


@pytest.mark.gate
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
def test_verify_detects_a_takeover_even_from_an_older_snapshot(database, level):
    lock = Lock(database.url, "stock")
    with closing(database.connect()) as connection, closing(connection.cursor()) as cursor:
        assert lock.acquire()
        cursor.execute(f"SET TRANSACTION ISOLATION LEVEL {level}")
        cursor.execute("SELECT * FROM redbolt_locks")
        database.admin("UPDATE redbolt_locks SET expires = 0")  # the holder still considers its lease valid
        assert not is_acquire_refused(database)
        with pytest.raises(LockLost, match="gone from the database"):
            lock.verify(connection)
        assert lock.lost.is_set()


@pytest.mark.gate
def test_release_after_verify_takes_effect_at_the_commit(database):
    with closing(database.connect()) as connection:
        with MultiLock(Lock(database.url, "stock"), Lock(database.url, "lamp")) as both:
            both.verify(connection)
        assert is_acquire_refused(database)
        assert is_acquire_refused(database, "lamp")
        connection.commit()
    eventually(lambda: not is_acquire_refused(database), 10)


def test_verify_raises_without_the_lock_or_outside_a_transaction(database):
    lock = Lock(database.url, "stock")
    with closing(database.connect(autocommit=True)) as connection:
        with pytest.raises(LockNotOwned):
            lock.verify(connection)
        with lock:
            with pytest.raises(LockError, match="inside a transaction"):
                lock.verify(connection)
            with pytest.raises(TypeError, match="connection or session"):
                lock.verify(database.url)
            connection.cursor().execute("BEGIN")
            lock.verify(connection)
            connection.commit()


@pytest.mark.optional
@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
def test_verify_rejects_a_pool_but_accepts_its_connections(database):
    async def main():
        lock = redbolt.asyncio.sql.Lock(database.url, "stock")
        async with asyncpg.create_pool(database.url, min_size=1) as pool, lock:
            with pytest.raises(TypeError, match="a pool commits each statement"):
                await lock.verify(pool)
            async with pool.acquire() as connection, connection.transaction():
                await lock.verify(connection)
        # Acquiring again works after the connection that called verify() has returned to its pool.
        async with lock:
            assert lock.held

    asyncio.run(main())


@pytest.mark.parametrize("autocommit", [False, True])
def test_verify_detects_autocommit_behind_a_connection_wrapper(database, autocommit):
    with closing(database.connect(autocommit=autocommit)) as connection, Lock(database.url, "stock") as lock:
        wrapper = SimpleNamespace(cursor=connection.cursor)
        with pytest.raises(LockError, match="inside a transaction") if autocommit else nullcontext():
            lock.verify(wrapper)
        connection.commit()


@pytest.mark.optional
@pytest.mark.parametrize("database", ["mariadb"], indirect=True)
def test_verify_under_snapshot_isolation_tolerates_a_renewal_but_not_a_takeover(database):
    found = database.admin("SHOW GLOBAL VARIABLES LIKE 'innodb_snapshot_isolation'")
    if not found:
        pytest.skip("this MySQL or MariaDB version has no innodb_snapshot_isolation")
    database.admin("SET GLOBAL innodb_snapshot_isolation = ON")
    lock = Lock(database.url, "stock")
    try:
        with closing(database.connect()) as connection, closing(connection.cursor()) as cursor:
            assert lock.acquire()
            cursor.execute("SELECT * FROM redbolt_locks")
            database.admin("UPDATE redbolt_locks SET expires = expires + 1")  # simulates a renewal
            lock.verify(connection)
            cursor.execute("SELECT @@innodb_snapshot_isolation")
            assert cursor.fetchone() == (1,)
            connection.commit()

            cursor.execute("SELECT * FROM redbolt_locks")
            database.admin("UPDATE redbolt_locks SET expires = 0")
            assert not is_acquire_refused(database)
            with pytest.raises(LockLost, match="gone from the database"):
                lock.verify(connection)
    finally:
        database.admin(f"SET GLOBAL innodb_snapshot_isolation = {found[0][1]}")


def url_for(database, drivers):
    return database.url.replace("://", f"+{drivers[database.kind == 'mysql']}://")


@pytest.mark.parametrize("drivers", [("psycopg", "pymysql"), ("psycopg2", "pymysql")])
def test_lock_uses_engine_settings_and_hooks_but_not_its_exhausted_pool(database, drivers):
    url = url_for(database, drivers).replace("secret", "from-the-hook")
    engine = sqlalchemy.create_engine(url, pool_size=1, max_overflow=0, pool_timeout=0.01)
    sqlalchemy.event.listen(engine, "do_connect", lambda *given: given[3].update(password="secret"))
    with Session(engine) as session:
        session.connection()
        with redbolt.connect(engine).lock("stock") as lock:
            lock.verify(session)
            session.commit()
    with lock, engine.connect() as connection, pytest.raises(LockError, match="inside a transaction"):
        lock.verify(connection.execution_options(isolation_level="AUTOCOMMIT"))
    engine.dispose()


def test_verify_in_tasks_accepts_sqlalchemy_and_each_async_driver(database):
    async def with_drivers(lock):
        if database.kind == "mysql":
            credentials = {"user": "shop", "password": "secret", "db": "shop"}
            async with aiomysql.connect("127.0.0.1", port=database.port, **credentials) as connection:
                return await lock.verify(connection)
        async with await psycopg.AsyncConnection.connect(database.url) as connection:
            await lock.verify(connection)
            with Lock(database.url, "other") as other, pytest.raises(TypeError, match="for asyncio"):
                other.verify(connection)
        connection = await asyncpg.connect(database.url)
        with pytest.raises(LockError, match="inside a transaction"):
            await lock.verify(connection)
        async with connection.transaction():
            await lock.verify(connection)
        await connection.close()

    async def main():
        engine = create_async_engine(url_for(database, ("asyncpg", "aiomysql")))
        async with redbolt.asyncio.connect(engine).lock("stock") as lock:
            await with_drivers(lock)
        async with AsyncSession(engine) as session:
            async with redbolt.asyncio.connect(engine).multi_lock("stock") as locks:
                await locks.verify(session)
            assert is_acquire_refused(database)
        await engine.dispose()

    asyncio.run(main())


DJANGO_PROGRAM = """
import sys, django, pymysql, redbolt
from django.conf import settings
from django.db import connection, transaction

pymysql.install_as_MySQLdb()
login = {"NAME": "shop", "USER": "shop", "PASSWORD": "secret", "HOST": "127.0.0.1", "PORT": sys.argv[2]}
settings.configure(DATABASES={"default": {"ENGINE": f"django.db.backends.{sys.argv[1]}", **login}})
print(redbolt.locked(connection, "job")(lambda: "ran")())
with redbolt.connect(connection).lock("stock") as lock:
    with transaction.atomic():
        lock.verify(connection)
    try:
        lock.verify(connection)
    except redbolt.LockError as error:
        print(error)
"""


def test_lock_and_verify_accept_a_django_connection(database):
    output = forked.check_output(
        [sys.executable, "-c", DJANGO_PROGRAM, database.kind, str(database.port)],
        preload=forked.DJANGO,
        text=True,
    )
    assert output.startswith("ran\nverify() protects nothing")
