"""Locks log in with the application's settings, and never reveal the password."""

import asyncio
import logging
import pickle
import sys
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import quote

import pytest

import redbolt.asyncio.sql
from redbolt import SetupError
from redbolt.sql import Lock
from tests.locks.sql.helpers import TIMEOUT, engine_for, execute_on_connect, listen, lock_once
from tests.support import forked
from tests.support.databases import PgBouncer

ON_POSTGRESQL = [("postgresql", driver) for driver in ("psycopg", "psycopg2", "psycopg_async", "asyncpg")]
ON_MYSQL = [("mariadb", driver) for driver in ("pymysql", "aiomysql", "mysqldb")]


def parametrize_database(pairs, names=("database", "driver")):
    cases = [pytest.param(*pair, marks=pytest.mark.optional) for pair in pairs]
    return pytest.mark.parametrize(names, cases, indirect=["database"])


def full_error_text(error):
    """Return all text that an error report may show, including suppressed chained exceptions."""
    if error is None:
        return ""
    return f"{error} {error!r} {full_error_text(error.__cause__)} {full_error_text(error.__context__)}"


@pytest.fixture
def set_visitor_password(database):
    """Create the user "visitor" with the permissions of "shop", and yield its password setter."""
    is_mysql = database.kind == "mysql"
    database.admin("CREATE USER visitor" if is_mysql else "CREATE USER visitor IN ROLE shop")
    if is_mysql:
        database.admin("GRANT ALL ON shop.* TO visitor")

    def set_password(text):
        database.admin(f"ALTER USER visitor {'IDENTIFIED BY' if is_mysql else 'PASSWORD'} '{text}'")

    yield set_password
    database.admin("DROP TABLE IF EXISTS redbolt_locks")
    database.admin("DROP USER visitor")


# ---- SQLAlchemy engines ----


@pytest.mark.gate
@parametrize_database(ON_POSTGRESQL)
def test_lock_uses_the_role_and_schema_set_by_a_connect_hook(database, driver, set_visitor_password):
    set_visitor_password("secret")
    database.admin("CREATE SCHEMA hooked AUTHORIZATION shop")
    engine = engine_for(database.url_of("visitor:secret"), driver)
    execute_on_connect(engine, "SET ROLE shop", "SET search_path TO hooked")

    try:
        lock_once(engine)
        tables = database.admin(
            "SELECT schemaname, tableowner FROM pg_tables WHERE tablename = 'redbolt_locks'"
        )
    finally:
        database.admin("DROP SCHEMA hooked CASCADE")
    assert tables == [("hooked", "shop")]


@parametrize_database(ON_MYSQL)
def test_lock_uses_the_role_and_database_set_by_a_connect_hook(database, driver):
    for step in ("CREATE DATABASE hooked", "CREATE ROLE clerk", "GRANT ALL ON hooked.* TO clerk"):
        database.admin(step)
    database.admin("GRANT clerk TO shop")
    engine = engine_for(database.url, driver)
    execute_on_connect(engine, "SET ROLE clerk", "USE hooked")

    try:
        lock_once(engine)
        assert database.admin("SHOW TABLES FROM hooked") == [("redbolt_locks",)]
    finally:
        database.admin("DROP DATABASE hooked")
        database.admin("DROP ROLE clerk")


@parametrize_database(ON_POSTGRESQL[:1])
def test_lock_keeps_using_a_table_that_only_the_login_role_can_access(database, driver, set_visitor_password):
    set_visitor_password("secret")
    url = database.url_of("visitor:secret")
    engine = engine_for(url, driver)
    execute_on_connect(engine, "SET ROLE shop")

    # Create the table as the login role, like an older redbolt release that sets no role.
    with Lock(url, "job", blocking_timeout=TIMEOUT):
        assert Lock(engine, "job").locked()


@parametrize_database(ON_POSTGRESQL[1:] + ON_MYSQL[1:])
def test_each_connection_gets_the_current_password_of_a_hook(database, driver, set_visitor_password):
    passwords = []
    name = "passwd" if driver == "mysqldb" else "password"
    engine = engine_for(database.url_of("visitor:expired"), driver)
    listen(engine, "do_connect", lambda *given: given[3].update({name: passwords[-1]}))

    for password in ("first", "second"):
        passwords.append(password)
        set_visitor_password(password)
        lock_once(engine)


@parametrize_database([("postgresql", "asyncpg")])
def test_async_lock_works_with_an_async_password_callback(database, driver):
    async def fetch_password():
        await asyncio.sleep(0)
        return "secret"

    async def main():
        engine = engine_for(database.url_of("shop"), driver, connect_args={"password": fetch_password})
        async with redbolt.asyncio.sql.Lock(engine, "job", blocking_timeout=TIMEOUT) as lock:
            # The lock leaves the dialect's initialization to the application's first connection.
            assert engine.dialect.server_version_info is None
            async with engine.begin() as connection:
                await lock.verify(connection)
        await engine.dispose()

    asyncio.run(main())


@pytest.mark.optional
def test_connecting_leaves_no_state_in_pgbouncer_sessions(postgresql):
    with PgBouncer(postgresql) as pooler, ExitStack() as stack:
        for driver in ("asyncpg", "psycopg2"):
            lock_once(engine_for(pooler.url, driver))

        for _ in range(4):  # each open transaction takes another session of the pool
            session = stack.enter_context(pooler.connect())
            assert not session.execute("SELECT name FROM pg_prepared_statements").fetchall()
            source = session.execute("SELECT source FROM pg_settings WHERE name = 'search_path'").fetchone()
            assert source == ("default",)


@parametrize_database([("postgresql", "asyncpg"), ("postgresql", "psycopg_async"), ("mariadb", "aiomysql")])
def test_a_lock_on_a_plain_engine_is_pickled_as_its_url(database, driver):
    lock = Lock(engine_for(database.url, driver), "job", blocking_timeout=TIMEOUT)
    copy = pickle.loads(pickle.dumps(lock))
    with copy:
        assert not lock.acquire(blocking=False)


def test_pickling_fails_if_the_engine_has_hooks_or_tls_arguments():
    url = "postgresql://shop@127.0.0.1:1/shop"
    hooked = engine_for(url, "asyncpg")
    execute_on_connect(hooked, "SET search_path TO hooked")

    for engine in (hooked, engine_for(url, "asyncpg", connect_args={"ssl": "verify-full"})):
        with pytest.raises(TypeError, match="create the lock from a URL"):
            pickle.dumps(Lock(engine, "job"))
    pickle.dumps(Lock(engine_for(url, "asyncpg", connect_args={"timeout": 5}), "job"))


def test_pickling_fails_if_connect_args_override_the_hosts():
    url = "postgresql://shop@/shop?host=one.invalid:5432&host=two.invalid:5432"
    pickle.dumps(Lock(engine_for(url, "asyncpg"), "job"))

    elsewhere = engine_for(url, "asyncpg", connect_args={"host": ["three.invalid", "four.invalid"]})
    with pytest.raises(TypeError, match="create the lock from a URL"):
        pickle.dumps(Lock(elsewhere, "job"))


@parametrize_database([("postgresql", "asyncpg")])
def test_sslmode_in_an_asyncpg_url_is_honoured(database, driver):
    lock_once(engine_for(f"{database.url}?sslmode=disable", driver))
    with pytest.raises(SetupError, match="not support SSL"):
        lock_once(engine_for(f"{database.url}?sslmode=require", driver))


def test_engine_copies_with_execution_options_share_lock_connections():
    engine = engine_for("postgresql://db.invalid/shop", "psycopg")
    locks = [Lock(variant, "job") for variant in (engine, engine.execution_options(logging_token="request"))]

    assert locks[0]._session_backend.database is locks[1]._session_backend.database


# ---- Django ----


@parametrize_database(
    [
        ("postgresql", "postgresql", "switched_database"),
        ("postgresql", "postgresql", "role_and_signal"),
        ("postgresql", "postgresql", "expiring_passwords"),
        ("mariadb", "mysql", "switched_database"),
        ("mariadb", "mysqlclient", "expiring_passwords"),
    ],
    ("database", "backend", "scenario"),
)
def test_lock_uses_djangos_current_database_role_and_password(
    database, set_visitor_password, backend, scenario
):
    set_visitor_password("secret")
    command = [
        sys.executable,
        Path(__file__).with_name("django_scenarios.py"),
        backend,
        str(database.port),
        scenario,
    ]
    done = forked.run(
        command, preload=forked.DJANGO, capture_output=True, text=True, timeout=100, check=False
    )

    assert done.stdout == "done\n", done.stderr


# ---- passwords ----


def test_a_password_need_not_be_ascii(database, set_visitor_password):
    for password, written in (("grün", quote("grün")), ("ключ🔑", "ключ🔑"), ("k[Zq8]p", "k[Zq8]p")):
        set_visitor_password(password)
        lock_once(database.url_of(f"visitor:{written}"))


@parametrize_database([("mariadb", "grün")], ("database", "password"))
def test_a_password_that_was_set_in_latin_1_still_logs_in(database, set_visitor_password, password):
    with database.connect(admin=True) as connection:
        connection.set_character_set("latin1")
        connection.query(f"ALTER USER visitor IDENTIFIED BY '{password}'")

    lock_once(database.url_of(f"visitor:{password}"))


@pytest.mark.parametrize("kind", ["postgresql", "mysql"])
@pytest.mark.parametrize(
    "rest",
    [
        "u:hunter/shop",
        "u:hunter@hunter?hunter@db.invalid/shop",
        "u:hunter@hunter#hunter@db.invalid/shop",
        "u:1/hunter?hunter=2@db.invalid/shop",
        "u:hunter\udcfc@db.invalid/shop",
        "u:hunter@[db.invalid/shop",
        "u@db.invalid/shop?password=hunter&hunter=2",
    ],
)
def test_no_error_about_a_url_shows_its_password(kind, rest):
    with pytest.raises(ValueError) as caught:
        Lock(f"{kind}://{rest}", "job")

    assert "hunter" not in full_error_text(caught.value)


def test_no_failed_login_shows_the_password(database, caplog):
    def quote_the_password(dialect, record, values, arguments):
        raise ValueError(f"cannot use {arguments}")

    caplog.set_level(logging.DEBUG, "redbolt")
    url = database.url_of("shop:hunter🔑")
    drivers = ("psycopg", "asyncpg") if database.kind == "postgresql" else ("pymysql", "aiomysql")
    hooked = engine_for(url, drivers[0])
    listen(hooked, "do_connect", quote_the_password)

    for given in (url, hooked, *(engine_for(url, driver) for driver in drivers)):
        lock = Lock(given, "job", blocking_timeout=TIMEOUT)
        with pytest.raises(SetupError) as caught:
            lock.acquire()
        shown = f"{full_error_text(caught.value)} {lock!r} {vars(lock)} {caplog.text}"
        assert "hunter" not in shown
        assert "🔑" not in shown


@pytest.mark.gate
def test_error_omits_a_user_name_with_a_password_after_a_mistyped_colon(database):
    for typed in ";", "%3A", "\uff1b":
        with pytest.raises(SetupError, match="password") as caught:
            Lock(database.url_of(f"shop{typed}tulip"), "name").acquire()
        assert "tulip" not in full_error_text(caught.value)

    with pytest.raises(SetupError, match="no;body"):
        Lock(database.url_of("no;body:tulip"), "name").acquire()
