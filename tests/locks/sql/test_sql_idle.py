"""Idle connections are reused, but never make a call fail or block database maintenance."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import redbolt
from redbolt._locks.sessions import claims
from redbolt.sql import Lock
from tests.locks.sql.helpers import TIMEOUT, engine_for, listen
from tests.locks.sql.idle_time import stay_idle
from tests.support import forked
from tests.support.clients import eventually
from tests.support.round_trips import Network
from tests.system.round_trips.table import DOCUMENTED_ROUND_TRIPS, SQL_ROW

pytestmark = [pytest.mark.optional, pytest.mark.gate]
on_postgresql = pytest.mark.parametrize("database", ["postgresql"], indirect=True)


@pytest.fixture
def network(database):
    with Network() as network:
        network.url = database.url_of(port=network.port_for("127.0.0.1", database.port))
        yield network
        redbolt.close()


def lock_with_idle_connection(database):
    with Lock(database, "job", blocking_timeout=TIMEOUT):
        return Lock(database, "job", blocking=False)


def check_round_trips(server):
    arguments = [server.kind, str(server.port), server.certificate.path]
    command = [sys.executable, "-m", "tests.locks.sql.count_round_trips", *arguments]
    counts = json.loads(
        forked.check_output(command, preload=forked.WEB, cwd=Path(__file__).parents[3], timeout=200)
    )
    assert list(counts.values()) == [DOCUMENTED_ROUND_TRIPS[SQL_ROW]] * 12, counts


def test_postgresql_by_url_django_or_sqlalchemy_takes_two_round_trips_after_idling(tls_postgresql):
    check_round_trips(tls_postgresql)


def test_mariadb_by_url_django_or_sqlalchemy_takes_two_round_trips_after_idling(tls_mariadb):
    check_round_trips(tls_mariadb)


def test_idle_connection_is_closed_after_a_minute(database, clock):
    lock = lock_with_idle_connection(database.url)
    stay_idle(lock, clock, 50)
    assert len(database.sessions()) == 1
    stay_idle(lock, clock, 10)
    eventually(lambda: not database.sessions(), 20)


def test_idle_connection_is_health_checked_after_55_seconds(network, clock):
    with Lock(network.url, "job", 600) as lock:
        clock(56)
        with network.counting() as count:
            assert lock.owned()
    assert count.round_trips == 2


def test_call_connection_is_checked_once_after_the_renewal_connection_is_reset(database, network, clock):
    def renew():
        clock(21)
        eventually(lambda: lock.left() > 50, 20, "the lease is renewed")

    with Lock(network.url, "job", 60) as lock:
        call_session = set(database.sessions())
        renew()
        [renewal_session] = set(database.sessions()) - call_session
        end = "KILL %s" if database.kind == "mysql" else "SELECT pg_terminate_backend(%s)"
        database.admin(end, renewal_session)
        eventually(lambda: renewal_session not in database.sessions(), 20)
        renew()

        with network.counting() as count:
            assert lock.owned()
            assert lock.owned()
    assert count.round_trips == 3


def test_no_statement_is_sent_on_a_connection_that_the_server_closed(database, clock, monkeypatch):
    lock = lock_with_idle_connection(database.url)
    # With this backoff, a call times out unless its first try succeeds.
    monkeypatch.setattr("redbolt._locks.sql.row._BACKOFF_NS", 60 * 10**9)
    for call, result in (lock.locked, False), (lock.acquire, True), (lock.release, None):
        database.end_sessions()
        eventually(lambda: not database.sessions(), 20)
        clock(1)
        assert call() is result
    assert not lock.locked()


@on_postgresql
def test_idle_connection_to_a_demoted_primary_is_replaced(database, clock):
    opened = []
    engine = engine_for(database.url, "psycopg")
    listen(engine, "connect", lambda connection, _: opened.append(connection))
    lock = lock_with_idle_connection(engine)
    opened[0].execute("SET default_transaction_read_only = on")
    opened[0].commit()

    stay_idle(lock, clock, 10)
    with lock:
        assert len(opened) == 2


@on_postgresql
@pytest.mark.parametrize(
    "statement",
    [
        "DROP DATABASE tenant",
        "CREATE DATABASE other TEMPLATE tenant",
        "ALTER DATABASE tenant RENAME TO other",
    ],
)
def test_idle_connection_does_not_block_dropping_copying_or_renaming_the_database(database, clock, statement):
    database.admin("CREATE DATABASE tenant OWNER shop")
    try:
        lock = lock_with_idle_connection(database.url.removesuffix("shop") + "tenant")
        stay_idle(lock, clock, 10)
        with ThreadPoolExecutor(1) as pool:
            done = pool.submit(database.admin, statement)
            eventually(lambda: database.admin("SELECT 1 FROM pg_locks WHERE locktype = 'object'"), 20)
            stay_idle(lock, clock, 3.3)
            done.result()
    finally:
        for name in ("tenant", "other"):
            database.admin(f"DROP DATABASE IF EXISTS {name} (FORCE)")


@on_postgresql
def test_idle_connection_is_closed_early_without_access_to_pg_locks(database, clock):
    database.admin("REVOKE SELECT ON pg_locks FROM PUBLIC")
    try:
        stay_idle(lock_with_idle_connection(database.url), clock, 4)
        eventually(lambda: not database.sessions(), 20)
    finally:
        database.admin("GRANT SELECT ON pg_locks TO PUBLIC")


@on_postgresql
def test_idle_connections_are_bounded_with_one_engine_per_job(database, clock):
    for _ in range(7):
        lock = lock_with_idle_connection(engine_for(database.url, "psycopg"))
    stay_idle(lock, clock, 4)
    eventually(lambda: len(database.sessions()) == 4, 20)


def test_thread_that_reports_losses_does_not_wait_again_after_the_last_release(database, monkeypatch):
    supervisor = claims._Supervisor()
    monkeypatch.setattr(claims, "_supervisor", supervisor)
    monkeypatch.setattr(claims, "_POLL_INTERVAL_NS", 600_000_000_000)
    with Lock(database.url, "job", 3600, on_lost=print):
        assert supervisor._monitor_thread.is_running

    supervisor._changed.set()  # ends the wait that began while the lock was held

    eventually(lambda: not supervisor._monitor_thread.is_running)
