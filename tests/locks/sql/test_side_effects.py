"""Locks have no side effects on the application, and need little from its environment."""

import asyncio
import os
import ssl
import tempfile
import threading

import pytest
import sqlalchemy
from freezegun import freeze_time
from sqlalchemy.ext.asyncio import create_async_engine

import redbolt.asyncio.sql
from redbolt import SetupError
from redbolt.sql import Lock
from tests.locks.sql.helpers import TIMEOUT, engine_for, lock_once

pytestmark = pytest.mark.optional
on_postgresql = pytest.mark.parametrize("database", ["postgresql"], indirect=True)


@pytest.mark.gate
@on_postgresql
def test_different_search_path_raises_instead_of_creating_a_second_table(database):
    lock_once(database.url)
    database.admin("CREATE SCHEMA app AUTHORIZATION shop")
    url = database.url.replace("://", "+asyncpg://")
    engine = create_async_engine(url, connect_args={"server_settings": {"search_path": "app"}})
    try:
        with pytest.raises(SetupError, match="schema="):
            lock_once(engine)
        assert database.admin("SELECT to_regclass('app.redbolt_locks')") == [(None,)]
        with Lock(engine, "job", schema="public", blocking_timeout=TIMEOUT):
            assert Lock(database.url, "job").locked()
    finally:
        database.admin("DROP SCHEMA app CASCADE")


@pytest.mark.gate
@on_postgresql
def test_a_task_gets_a_lock_under_freezegun(database):
    async def cycle():
        async with redbolt.asyncio.sql.Lock(database.url, "job", blocking_timeout=TIMEOUT) as lock:
            return await lock.owned()

    with freeze_time("2025-03-01", real_asyncio=True):
        assert asyncio.run(cycle())


@pytest.mark.skipif(not hasattr(os, "memfd_create"), reason="needs memfd_create")
def test_tls_needs_no_temporary_folder(tls_postgresql, monkeypatch, tmp_path):
    context = ssl.create_default_context(cafile=tls_postgresql.certificate.path)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    lock_once(engine_for(tls_postgresql.url, "asyncpg", connect_args={"ssl": context}))


def test_lock_does_not_initialize_the_sqlalchemy_dialect(database):
    engine = engine_for(database.url, "pymysql" if database.kind == "mysql" else "psycopg")
    lock_once(engine)
    assert engine.dialect.server_version_info is None

    with engine.connect() as connection:
        assert sqlalchemy.inspect(connection).has_table("redbolt_locks")
    engine.dispose()


@on_postgresql
def test_holders_with_max_hold_share_a_thread(database):
    before = threading.active_count()
    locks = [Lock(database.url, f"order:{n}", max_hold=600, blocking_timeout=TIMEOUT) for n in range(40)]
    assert all(lock.acquire() for lock in locks)
    assert threading.active_count() < before + 10
    for lock in locks:
        lock.release()
