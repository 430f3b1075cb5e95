"""The choice of the lock table, and warnings about setups that could give a lock two holders."""

import asyncio
import json
import logging
import pickle
import sys
from contextlib import closing
from urllib.parse import quote

import alembic.context
import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.config import Config
from alembic.runtime.environment import EnvironmentContext
from click.testing import CliRunner

import redbolt
import redbolt.asyncio.sql
from redbolt import SetupError, admin
from redbolt._base.clock import now_ns
from redbolt._cli.commands import cli
from redbolt.sql import Lock, ReentrantLock
from tests.support import forked
from tests.support.clients import eventually
from tests.support.databases import PostgreSQL
from tests.support.docs import blocks

UNUSUAL_SCHEMA = "Lo\"c`k's %s {0} :a\\;é--redbolt_locks"


@pytest.fixture(autouse=True)
def reset_process_state(database):
    """Forget the connections of earlier tests."""
    redbolt.close()


@pytest.fixture
def make_schema(database):
    """Return a function that creates a writable schema and returns its quoted name."""
    schemas = []

    def make(name):
        quote_mark = "`" if database.kind == "mysql" else '"'
        schemas.append(quote_mark + name.replace(quote_mark, quote_mark * 2) + quote_mark)
        database.admin(f"CREATE SCHEMA {schemas[-1]}")
        grant_target = "*.*" if database.kind == "mysql" else f"SCHEMA {schemas[-1]}"
        database.admin(f"GRANT ALL ON {grant_target} TO shop")
        return schemas[-1]

    yield make
    database.end_sessions()
    for schema in schemas:
        database.admin(f"DROP SCHEMA {schema}" + ("" if database.kind == "mysql" else " CASCADE"))
    if schemas and database.kind == "mysql":
        database.admin("REVOKE ALL ON *.* FROM shop")
        # On MySQL, the REVOKE also removes the user's original grant.
        database.admin("GRANT ALL ON shop.* TO shop")


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def lock_once(url, **options):
    with Lock(url, "chair", **options):
        pass


def engine_of(database):
    driver = "pymysql" if database.kind == "mysql" else "psycopg"
    return sqlalchemy.create_engine(
        database.url.replace("://", f"+{driver}://"), poolclass=sqlalchemy.NullPool
    )


def on_postgresql(test):
    return pytest.mark.parametrize("database", ["postgresql"], indirect=True)(pytest.mark.optional(test))


# ---- schema= ----


def test_every_api_accepts_a_schema_name_with_special_characters(database, make_schema, caplog):
    quoted_schema = make_schema(UNUSUAL_SCHEMA)
    url = database.url
    servers = redbolt.connect(url, schema=UNUSUAL_SCHEMA)

    def held():
        rows = database.admin(
            f"SELECT name FROM {quoted_schema}.redbolt_locks WHERE token <> '' ORDER BY name"
        )
        return b" ".join(name for (name,) in rows).decode()

    async def in_task():
        async with redbolt.asyncio.sql.Lock(url, "task", schema=UNUSUAL_SCHEMA):
            return held()

    for lock in (
        Lock(url, "a", schema=UNUSUAL_SCHEMA),
        Lock(f"{url}?schema={quote(UNUSUAL_SCHEMA)}", "a"),
        Lock(f"{url}?schema=other", "a", schema=UNUSUAL_SCHEMA),
        Lock(servers, "a"),
        ReentrantLock(url, "a", schema=UNUSUAL_SCHEMA),
        servers.multi_lock("a"),
        redbolt.connect(url).multi_lock("a", schema=UNUSUAL_SCHEMA),
        pickle.loads(pickle.dumps(servers.lock("a"))),
        pickle.loads(pickle.dumps(servers)).reentrant_lock("a"),
    ):
        with lock:
            assert held() == "a"

    assert asyncio.run(in_task()) == "task"
    assert (
        redbolt.locked(url, "call", schema=UNUSUAL_SCHEMA)(held)() == servers.locked("call")(held)() == "call"
    )
    assert redbolt.once(url, "job", every="1h", schema=UNUSUAL_SCHEMA)(held)() == "job"
    assert servers.once("daily", every="24h")(held)() == "daily"
    with redbolt.leader(url, "boss", schema=UNUSUAL_SCHEMA), servers.leader("chief"):
        eventually(lambda: held() == "boss chief", 20)

    with servers.lock("a"):
        assert admin.who(url, "a", schema=UNUSUAL_SCHEMA)[0].kind == admin.who(servers, "a")[0].kind == "lock"
        assert [one.name for one in admin.ls(url, schema=UNUSUAL_SCHEMA)] == ["a"]
    assert admin.reset(url, "job", schema=UNUSUAL_SCHEMA)

    assert not sqlalchemy.inspect(engine_of(database)).has_table("redbolt_locks")
    assert not warnings(caplog)


def test_verify_renewal_and_sweep_use_the_schema(database, make_schema):
    quoted_schema = make_schema(UNUSUAL_SCHEMA)
    with Lock(database.url, "old", schema=UNUSUAL_SCHEMA):
        pass
    database.admin(f"UPDATE {quoted_schema}.redbolt_locks SET expires = 0")

    with Lock(database.url, "chair", schema=UNUSUAL_SCHEMA) as lock:
        with closing(database.connect()) as connection:
            lock.verify(connection)
            connection.commit()
        with engine_of(database).begin() as connection:
            lock.verify(connection)

        row = lock._session_backend
        until_ns = now_ns() + 10**10
        renew = row.statements.renew_all.format(ids="%(id)s", tokens="%(token)s")
        assert row.run(renew, until_ns, token=lock.holder().token, length=10**8)
        [(old,)] = row.database.run(row.statements.stale, {"id": b""}, until_ns)
        row.database.run(row.statements.delete.format(ids="%(id)s"), {"id": old}, until_ns)
    assert database.admin(f"SELECT count(*) FROM {quoted_schema}.redbolt_locks") == [(1,)]


def test_cli_accepts_a_schema(database, make_schema):
    make_schema(UNUSUAL_SCHEMA)

    def command(*arguments, node=database.url):
        return CliRunner().invoke(cli, [arguments[0], "--node", node, *arguments[1:]])

    lock = Lock(database.url, "chair", schema=UNUSUAL_SCHEMA)
    assert lock.acquire()
    assert command("who", "chair", node=f"{database.url}?schema={quote(UNUSUAL_SCHEMA)}").exit_code == 0
    run = ["run", "--node", database.url, "--schema", UNUSUAL_SCHEMA, "--no-wait", "chair", "true"]
    # `run` installs signal handlers, so it needs its own process.
    assert forked.run([sys.executable, "-m", "redbolt", *run]).returncode == 75
    assert json.loads(command("ls", "--json", "--schema", UNUSUAL_SCHEMA).stdout)["name"] == "chair"
    assert command("unlock", "chair", "-y", "--schema", UNUSUAL_SCHEMA).exit_code == 0
    assert not lock.owned()

    assert "must not be empty" in command("ls", "--schema", "").output
    refused = command("ls", "--schema", "locks", node=f"redis://127.0.0.1:{database.port}")
    assert "is for a --node on PostgreSQL" in refused.output


@on_postgresql
def test_a_wrong_schema_is_refused(database):
    for schema in ("", "a\0b", "\ud800", "é" * 32):
        with pytest.raises(ValueError, match="schema must"):
            Lock(database.url, "chair", schema=schema)
    with pytest.raises(ValueError, match="schema must"):
        Lock(f"{database.url}?schema=", "chair")
    with pytest.raises(TypeError, match="schema must"):
        redbolt.connect(database.url, schema=b"locks")
    with pytest.raises(TypeError, match="schema is for"):
        admin.who(f"redis://127.0.0.1:{database.port}", "chair", schema="locks")
    with pytest.raises(SetupError, match="in the schema 'absent' is missing, and cannot be created"):
        lock_once(database.url, schema="absent")


# ---- two tables ----


@on_postgresql
def test_a_second_table_on_another_search_path_is_reported_once(database, make_schema, caplog):
    make_schema("worker")
    worker_url = f"{database.url}?options=-csearch_path%3Dworker"
    lock_once(database.url)
    assert not warnings(caplog)

    lock_once(worker_url)
    redbolt.close()
    lock_once(worker_url)
    [warning] = warnings(caplog)
    assert "uses the one in 'worker', and its locks do not exclude those in 'public'" in warning

    lock_once(database.url)
    assert "uses the one in 'public'" in warnings(caplog)[1]

    with Lock(database.url, "chair"):
        assert not Lock(worker_url, "chair", schema="public").acquire(blocking=False)
    assert len(warnings(caplog)) == 2


def test_second_lock_table_in_another_schema_logs_a_warning(database, make_schema, caplog):
    make_schema("locks")
    lock_once(database.url)
    lock_once(database.url, schema="locks")
    [warning] = warnings(caplog)
    assert "uses the one in 'locks'" in warning


# ---- a dropped table ----


@pytest.mark.parametrize("is_connected", [True, False])
def test_dropped_table_logs_a_warning(database, caplog, is_connected):
    lock_once(database.url)
    assert not warnings(caplog)
    if not is_connected:
        redbolt.close()

    database.admin("DROP TABLE redbolt_locks")
    lock_once(database.url)
    [warning] = warnings(caplog)
    assert "redbolt_locks has vanished" in warning


@on_postgresql
def test_table_recreated_by_another_process_logs_a_warning(database, caplog):
    lock_once(database.url)
    redbolt.close()
    database.admin("DROP TABLE redbolt_locks")
    lock_once(f"{database.url}?application_name=other")
    assert not warnings(caplog)

    lock_once(database.url)
    assert "has vanished" in warnings(caplog)[0]


def test_the_recipe_keeps_alembic_from_dropping_the_table(database):
    [code] = [block.code for block in blocks("docs/sql.md") if "from alembic" in block.code]
    recipe = {}
    exec(code, recipe)

    def configure_as_usual(connection, target_metadata):
        alembic.context.configure(connection=connection, target_metadata=target_metadata)

    def dropped(configure):
        models = sqlalchemy.MetaData()
        with engine_of(database).connect() as connection, EnvironmentContext(Config(), None) as environment:
            configure(connection, models)
            changes = compare_metadata(environment.get_context(), models)
        return {change[1].name for change in changes if change[0] == "remove_table"}

    lock_once(database.url)
    database.admin("CREATE TABLE stock (amount int)")
    usually_dropped = dropped(configure_as_usual)
    assert {"redbolt_locks", "stock"} <= usually_dropped
    assert dropped(recipe["configure"]) == usually_dropped - {"redbolt_locks"}


# ---- durability ----


@pytest.mark.gate
@on_postgresql
def test_leases_and_jobs_survive_a_crash_without_synchronous_commit(database):
    with PostgreSQL(options=["--synchronous_commit=off", "--wal_writer_delay=10s"]) as server:

        def restart():
            server.crash()
            server.start()
            redbolt.close()

        lock_once(server.url)
        for name in ("chair", "a new row"):
            lock = Lock(server.url, name, 600)
            assert lock.acquire()
            restart()
            assert not Lock(server.url, name).acquire(blocking=False)

        redbolt.once(server.url, "job", every="24h")(lambda: None)()
        restart()
        assert admin.who(server.url, "job")[0].last_run


@pytest.mark.optional
@pytest.mark.parametrize("database", ["mariadb"], indirect=True)
def test_non_durable_innodb_flush_setting_logs_a_warning(database, caplog):
    [(before,)] = database.admin("SELECT @@innodb_flush_log_at_trx_commit")
    database.admin("SET GLOBAL innodb_flush_log_at_trx_commit = 0")
    try:
        lock_once(database.url)
    finally:
        database.admin(f"SET GLOBAL innodb_flush_log_at_trx_commit = {before}")
    [warning] = warnings(caplog)
    assert "innodb_flush_log_at_trx_commit = 0" in warning
