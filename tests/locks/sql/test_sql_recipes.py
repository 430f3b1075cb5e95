"""The manual's recipes for PgBouncer and for test suites."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy
from sqlalchemy.orm import Session

import redbolt.sql
from redbolt import LockLost
from tests.locks.sql.helpers import engine_for
from tests.support import forked
from tests.support.databases import PgBouncer
from tests.support.docs import ROOT, block_with

_fixtures = {}
exec(block_with("docs/testing.md", "def unpinned_locks"), _fixtures)
unpinned_locks = _fixtures["unpinned_locks"]
locks_without_database = _fixtures["locks_without_database"]

on_postgresql = pytest.mark.parametrize("database", ["postgresql"], indirect=True)


@pytest.fixture
def redbolt_node(valkey):
    return valkey


def run_concurrent_buyers(database, alias, buyers):
    database.admin("CREATE TABLE stock AS SELECT id, 0 AS sold FROM generate_series(0, 9) id")
    database.admin("GRANT ALL ON stock TO shop")
    with PgBouncer(database, block_with("docs/sql.md", "[databases]")) as pooler:
        command = [
            sys.executable,
            "-m",
            "tests.locks.sql.django_concurrent_buyers",
            str(pooler.port),
            alias,
            str(buyers),
        ]
        done = forked.run(
            command, preload=forked.DJANGO, cwd=ROOT, capture_output=True, text=True, timeout=200, check=False
        )
    # The empty stderr also shows that no transaction warning was logged.
    assert (done.returncode, done.stderr) == (0, "")
    return json.loads(done.stdout)


@pytest.mark.optional
@pytest.mark.gate
@on_postgresql
def test_100_buyers_succeed_behind_a_pool_of_20(database):
    assert run_concurrent_buyers(database, "locks", 100) == []
    assert database.admin("SELECT DISTINCT sold FROM stock") == [(10,)]


@pytest.mark.optional
@pytest.mark.slow
@on_postgresql
def test_error_for_an_exhausted_shared_pool_suggests_a_separate_pool(database):
    errors = run_concurrent_buyers(database, "default", 20)
    assert errors
    assert all(error.startswith("NodesUnavailable") and "a pool of their own" in error for error in errors)


def test_unpinned_locks_fixture_lets_requests_share_a_test_transaction(database, unpinned_locks):
    def buy():
        with redbolt.sql.Lock(engine, "article", blocking_timeout=20) as lock:
            sold = session.scalar(sqlalchemy.text("SELECT sold FROM stock"))
            session.execute(sqlalchemy.text(f"UPDATE stock SET sold = {sold + 1}"))
            lock.verify(session)
            session.commit()

    engine = engine_for(database.url, "pymysql" if database.kind == "mysql" else "psycopg")
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE stock AS SELECT 0 AS sold")

    with engine.connect() as connection, ThreadPoolExecutor(4) as pool:
        outer = connection.begin()
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            for request in [pool.submit(buy) for _ in range(12)]:
                request.result()
            assert session.scalar(sqlalchemy.text("SELECT sold FROM stock")) == 12
        outer.rollback()
    engine.dispose()
    assert database.admin("SELECT sold FROM stock") == [(0,)]


def test_lock_on_a_sqlite_engine_prevents_lost_updates(locks_without_database, tmp_path):
    def buy(_):
        with redbolt.sql.Lock(engine, name, 30, schema="locks") as lock, engine.begin() as connection:
            sold = connection.exec_driver_sql("SELECT sold FROM stock").scalar()
            connection.exec_driver_sql(f"UPDATE stock SET sold = {sold + 1}")
            lock.verify(connection)
            return sold

    name = f"article:{tmp_path}"
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop")
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE stock AS SELECT 0 AS sold")

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(buy, range(20))) == list(range(20))
    engine.dispose()
    with pytest.raises(LockLost):
        redbolt.sql.Lock(engine, name).verify(None)
