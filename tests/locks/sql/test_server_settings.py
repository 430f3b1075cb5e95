"""Locks work with non-default server settings, and grant no lease that a failover would lose."""

import logging
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pymysql
import pytest

import redbolt
from redbolt import NodesUnavailable, SetupError
from redbolt._base.clock import now_ns
from redbolt._locks.sql import row
from redbolt._locks.sql.dialect import Conflict
from redbolt._locks.sql.mysql import STATEMENTS
from redbolt._locks.sql.mysql.errors import translate_error
from redbolt.sql import Lock
from tests.support.clients import eventually
from tests.support.databases import MariaDB, PostgreSQL

pytestmark = pytest.mark.optional
on_mariadb = pytest.mark.parametrize("database", ["mariadb"], indirect=True)
on_postgresql = pytest.mark.parametrize("database", ["postgresql"], indirect=True)

TIMEOUT = 30
COUNT_HELD_LOCKS = "SELECT count(*) FROM redbolt_locks WHERE LENGTH(token) > 0"


@contextmanager
def global_setting(database, name, value):
    database.admin(f"SET GLOBAL {name} = %s", value)
    try:
        yield
    finally:
        database.admin(f"SET GLOBAL {name} = DEFAULT")


@pytest.mark.gate
@on_mariadb
def test_a_lease_is_committed_although_autocommit_is_off(database):
    with (
        global_setting(database, "init_connect", "SET autocommit=0"),
        Lock(database.url, "a", blocking_timeout=TIMEOUT),
    ):
        assert database.admin(COUNT_HELD_LOCKS) == [(1,)]


@on_mariadb
def test_release_works_with_sql_mode_empty_string_is_null(database):
    is_mariadb = "MariaDB" in database.admin("SELECT VERSION()")[0][0]
    with global_setting(database, "sql_mode", "EMPTY_STRING_IS_NULL,ANSI" if is_mariadb else "ANSI"):
        with Lock(database.url, "a", blocking_timeout=TIMEOUT):
            assert database.admin(COUNT_HELD_LOCKS) == [(1,)]
        assert database.admin(COUNT_HELD_LOCKS) == [(0,)]


@on_mariadb
def test_old_rows_are_deleted_despite_safe_updates(database, monkeypatch):
    def is_swept():
        with Lock(database.url, "a", blocking_timeout=TIMEOUT):
            return database.admin("SELECT count(*) FROM redbolt_locks") == [(1,)]

    with global_setting(database, "sql_safe_updates", 1):
        assert is_swept()
        database.admin("INSERT INTO redbolt_locks VALUES (REPEAT(x'ff', 32), 'old', '', 1, 1, '', '', 0, 0)")
        monkeypatch.setattr(row, "_SWEEP_EVERY", 1)
        eventually(is_swept, TIMEOUT, "the old row is deleted")


@pytest.mark.gate
@on_mariadb
def test_a_primary_that_became_read_only_grants_and_renews_nothing(database):
    def is_refused(name):
        try:
            return not Lock(url, name).acquire(blocking=False)
        except SetupError:
            return True

    url = database.url_of("operator:secret")
    database.admin("CREATE USER operator IDENTIFIED BY 'secret'")
    database.admin("GRANT ALL ON *.* TO operator")
    try:
        held = Lock(url, "held", 300, blocking_timeout=TIMEOUT)
        with Lock(url, "known", blocking_timeout=TIMEOUT):
            assert held.acquire()
        with closing(held._address.connect()) as connection, global_setting(database, "read_only", 1):
            before = database.admin("SELECT * FROM redbolt_locks")
            assert is_refused("known")
            assert is_refused("new")

            # Skip the client's read-only check, to test the check inside the SQL statement.
            connection._read_only_checked_ns = now_ns() + TIMEOUT * 10**9
            [(row_id, token)] = database.admin("SELECT id, token FROM redbolt_locks WHERE name = 'held'")
            values = {"id": row_id, "token": token, "length": 10**9}
            assert connection.run(STATEMENTS.renew, values, now_ns() + TIMEOUT * 10**9) == []
            assert database.admin("SELECT * FROM redbolt_locks") == before
        held.release()
    finally:
        redbolt.close()
        database.admin("DROP USER operator")


def test_snapshot_isolation_error_is_a_retryable_conflict():
    error = pymysql.OperationalError(1020, "Record has changed since last read")
    assert isinstance(translate_error(error), Conflict)


@pytest.mark.slow
def test_statement_binlog_format_logs_one_warning_on_mariadb(caplog):
    with MariaDB(options=["--log-bin=bin", "--server-id=1", "--binlog-format=STATEMENT"]) as server:
        for name in "ab":
            with Lock(server.url, name, blocking_timeout=TIMEOUT):
                server.end_sessions()
        redbolt.close()
    assert [one.levelno for one in caplog.records if "binlog_format" in one.message] == [logging.WARNING]


@pytest.mark.gate
def test_a_cancelled_wait_for_the_standby_grants_no_lease():
    def attempt():
        try:
            return Lock(primary.url, "job").acquire(blocking=False)
        except NodesUnavailable:
            return False

    def cancel():
        primary.admin("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
        return granted.done()

    with PostgreSQL() as primary, ThreadPoolExecutor(1) as pool:
        assert not Lock(primary.url, "job").locked()  # creates the table
        primary.configure("synchronous_standby_names", "absent")
        eventually(
            lambda: primary.admin("SHOW synchronous_standby_names") == [("absent",)],
            TIMEOUT,
            "the setting is applied",
        )
        primary.crash()  # restart, so that all server processes have the setting
        primary.start()

        granted = pool.submit(attempt)
        eventually(cancel, TIMEOUT, "the attempt has ended")
        assert not granted.result()
        # The attempt failed although the primary has committed its row.
        assert primary.admin("SELECT count(*) FROM redbolt_locks") == [(1,)]


@pytest.mark.gate
@on_postgresql
def test_lock_finds_the_primary_after_two_unresponsive_hosts(database):
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as two:
        ports = one.getsockname()[1], two.getsockname()[1], database.port
        hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
        url = f"postgresql://shop:secret@{hosts}/shop?target_session_attrs=read-write&connect_timeout=600"
        with Lock(url, "job", blocking_timeout=TIMEOUT):
            assert database.admin(COUNT_HELD_LOCKS) == [(1,)]
