"""Which table the locks use, and the warnings about whatever could give a lock two holders."""

import asyncio
import json
import logging
import pickle
import subprocess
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
from redbolt._sql import table
from redbolt.sql import Lock, ReentrantLock
from tests.support.clients import eventually
from tests.support.databases import PostgreSQL
from tests.support.docs import blocks

ODD = "Lo\"c`k's %s {0} :a\\;é--redbolt_locks"


@pytest.fixture(autouse=True)
def new_process(database):
    """Forget the connections and the tables of earlier tests."""
    redbolt.close()
    table._history_of.cache_clear()


@pytest.fixture
def make_schema(database):
    """Creates a schema that the user may write, and returns its name in SQL."""
    made = []

    def make(name):
        mark = "`" if database.kind == "mysql" else '"'
        made.append(mark + name.replace(mark, mark * 2) + mark)
        database.admin(f"CREATE SCHEMA {made[-1]}")
        place = "*.*" if database.kind == "mysql" else f"SCHEMA {made[-1]}"
        database.admin(f"GRANT ALL ON {place} TO shop")
        return made[-1]

    yield make
    database.end_sessions()
    for schema in made:
        database.admin(f"DROP SCHEMA {schema}" + ("" if database.kind == "mysql" else " CASCADE"))
    if made and database.kind == "mysql":
        database.admin("REVOKE ALL ON *.* FROM shop")
        database.admin("GRANT ALL ON shop.* TO shop")  # MySQL has revoked that too


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def cycle(url, **options):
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


def test_every_call_takes_a_schema_whose_name_stays_text(database, make_schema, caplog):
    in_sql = make_schema(ODD)
    url = database.url
    servers = redbolt.connect(url, schema=ODD)

    def held():
        rows = database.admin(f"SELECT name FROM {in_sql}.redbolt_locks WHERE token <> '' ORDER BY name")
        return b" ".join(name for (name,) in rows).decode()

    async def in_task():
        async with redbolt.asyncio.sql.Lock(url, "task", schema=ODD):
            return held()

    for lock in (
        Lock(url, "a", schema=ODD),
        Lock(f"{url}?schema={quote(ODD)}", "a"),
        Lock(f"{url}?schema=other", "a", schema=ODD),
        Lock(servers, "a"),
        ReentrantLock(url, "a", schema=ODD),
        servers.multi_lock("a"),
        redbolt.connect(url).multi_lock("a", schema=ODD),
        pickle.loads(pickle.dumps(servers.lock("a"))),
        pickle.loads(pickle.dumps(servers)).reentrant_lock("a"),
    ):
        with lock:
            assert held() == "a"

    assert asyncio.run(in_task()) == "task"
    assert redbolt.locked(url, "call", schema=ODD)(held)() == servers.locked("call")(held)() == "call"
    assert redbolt.once(url, "job", every="1h", schema=ODD)(held)() == "job"
    assert servers.once("daily", every="24h")(held)() == "daily"
    with redbolt.leader(url, "boss", schema=ODD), servers.leader("chief"):
        eventually(lambda: held() == "boss chief", 20)

    with servers.lock("a"):
        assert admin.who(url, "a", schema=ODD)[0].kind == admin.who(servers, "a")[0].kind == "lock"
        assert [one.name for one in admin.ls(url, schema=ODD)] == ["a"]
    assert admin.reset(url, "job", schema=ODD)

    assert not sqlalchemy.inspect(engine_of(database)).has_table("redbolt_locks")
    assert not warnings(caplog)


def test_verify_and_the_upkeep_use_the_schema(database, make_schema):
    in_sql = make_schema(ODD)
    with Lock(database.url, "old", schema=ODD):
        pass
    database.admin(f"UPDATE {in_sql}.redbolt_locks SET expires = 0")

    with Lock(database.url, "chair", schema=ODD) as lock:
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
    assert database.admin(f"SELECT count(*) FROM {in_sql}.redbolt_locks") == [(1,)]


def test_the_command_takes_a_schema(database, make_schema):
    make_schema(ODD)

    def command(*words, node=database.url):
        return CliRunner().invoke(cli, [words[0], "--node", node, *words[1:]])

    lock = Lock(database.url, "chair", schema=ODD)
    assert lock.acquire()
    assert command("who", "chair", node=f"{database.url}?schema={quote(ODD)}").exit_code == 0
    run = ["run", "--node", database.url, "--schema", ODD, "--no-wait", "chair", "true"]
    assert subprocess.run([sys.executable, "-m", "redbolt", *run]).returncode == 75  # it takes over signals
    assert json.loads(command("ls", "--json", "--schema", ODD).stdout)["name"] == "chair"
    assert command("unlock", "chair", "-y", "--schema", ODD).exit_code == 0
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
        cycle(database.url, schema="absent")


# ---- two tables ----


@on_postgresql
def test_a_second_table_on_another_search_path_is_reported_once(database, make_schema, caplog):
    make_schema("worker")
    worker_url = f"{database.url}?options=-csearch_path%3Dworker"
    cycle(database.url)
    assert not warnings(caplog)

    cycle(worker_url)
    redbolt.close()
    cycle(worker_url)
    [warning] = warnings(caplog)
    assert "uses the one in 'worker', and its locks do not exclude those in 'public'" in warning

    cycle(database.url)
    assert "uses the one in 'public'" in warnings(caplog)[1]

    with Lock(database.url, "chair"):
        assert not Lock(worker_url, "chair", schema="public").acquire(blocking=False)
    assert len(warnings(caplog)) == 2


def test_a_new_table_beside_the_default_one_is_reported(database, make_schema, caplog):
    make_schema("locks")
    cycle(database.url)
    cycle(database.url, schema="locks")
    [warning] = warnings(caplog)
    assert "uses the one in 'locks'" in warning


# ---- a vanished table ----


@pytest.mark.parametrize("is_connected", [True, False])
def test_a_vanished_table_is_reported(database, caplog, is_connected):
    cycle(database.url)
    assert not warnings(caplog)
    if not is_connected:
        redbolt.close()

    database.admin("DROP TABLE redbolt_locks")
    cycle(database.url)
    [warning] = warnings(caplog)
    assert "redbolt_locks has vanished" in warning


@on_postgresql
def test_a_table_that_somebody_else_has_created_again_is_reported(database, caplog):
    cycle(database.url)
    redbolt.close()
    database.admin("DROP TABLE redbolt_locks")
    cycle(f"{database.url}?application_name=other")
    assert not warnings(caplog)

    cycle(database.url)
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

    cycle(database.url)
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

        cycle(server.url)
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
def test_a_log_that_a_crash_of_mysql_can_lose_is_reported(database, caplog):
    [(before,)] = database.admin("SELECT @@innodb_flush_log_at_trx_commit")
    database.admin("SET GLOBAL innodb_flush_log_at_trx_commit = 0")
    try:
        cycle(database.url)
    finally:
        database.admin(f"SET GLOBAL innodb_flush_log_at_trx_commit = {before}")
    [warning] = warnings(caplog)
    assert "innodb_flush_log_at_trx_commit = 0" in warning
