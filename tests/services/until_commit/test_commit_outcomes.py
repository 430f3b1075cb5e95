"""After a failed or cancelled commit, the lock is released only if the outcome is known."""

import asyncio
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import anyio
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

import redbolt
from redbolt._services.until_commit import pools
from redbolt._services.until_commit.commits import await_result
from redbolt.sqlalchemy import hold_until_commit
from tests.services.until_commit.sessions import Order, Shop, only_tasks
from tests.services.until_commit.settings import sqlalchemy_url
from tests.support.clients import eventually, raw
from tests.support.databases import PgBouncer, PostgreSQL
from tests.support.proxy import FaultProxy


class SoftTimeLimitExceededError(Exception):
    """Imitates Celery's SoftTimeLimitExceeded, which a signal handler can raise at any point of a task."""


def patch_driver(shop, method, effect):
    return patch.object(shop.sync_session.bind.dialect, method, side_effect=effect)


@pytest.mark.parametrize("error", [asyncio.CancelledError, SoftTimeLimitExceededError, TimeoutError])
def test_interrupted_commit_leaves_the_lock_to_expire(shop, error, caplog):
    lease = shop.buy()
    with patch_driver(shop, "do_commit", error), pytest.raises(error):
        shop.commit()
    shop.run(shop.session.close())
    assert shop.is_locked()
    assert lease._abandoned
    assert "lock 'item' is left to expire" in caplog.text


def test_driver_timeout_that_is_not_a_disconnect_leaves_the_lock_to_expire(shop):
    shop.buy()
    shop.run(shop.session.flush())
    timeout = sqlite3.OperationalError("timed out")
    with patch_driver(shop, "do_commit", timeout), patch_driver(shop, "do_rollback", timeout):
        with pytest.raises(sa.exc.OperationalError):
            shop.commit()
    assert shop.is_locked()


@pytest.mark.parametrize("sqlstate", ["40003", "08007", "40001"])
@pytest.mark.parametrize("attribute", ["sqlstate", "pgcode"])
def test_sqlstate_for_an_unknown_outcome_leaves_the_lock_to_expire(shop, attribute, sqlstate):
    shop.buy()
    error = sqlite3.OperationalError("the commit failed")
    setattr(error, attribute, sqlstate)
    with patch_driver(shop, "do_commit", error), pytest.raises(sa.exc.OperationalError):
        shop.commit()
    assert shop.is_locked() == (sqlstate != "40001")


def call_concurrently(shop, method):
    """Call a method of the session in another thread or task, from code that SQLAlchemy runs."""
    if shop.api is not redbolt:
        return await_result(asyncio.ensure_future(getattr(shop.session, method)()))
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(getattr(shop.session, method)).result()


@pytest.mark.every_case
@pytest.mark.parametrize("method", ["close", "invalidate", "rollback", "commit"])
@pytest.mark.heavy
def test_concurrent_session_call_during_the_commit_does_not_release_the_lock(shop, method):
    lease = shop.buy()
    do_commit = shop.sync_session.bind.dialect.do_commit

    def slow_commit(connection):
        with pytest.raises(sa.exc.IllegalStateChangeError):
            call_concurrently(shop, method)
        assert (shop.is_locked(), lease.held) == (True, True)
        do_commit(connection)

    with patch_driver(shop, "do_commit", slow_commit):
        shop.commit()
    assert (shop.orders(), shop.is_locked()) == (1, False)


def test_refused_close_while_the_session_connects_keeps_the_lock_without_renewal(shop):
    def close(*_):
        with pytest.raises(sa.exc.IllegalStateChangeError):
            call_concurrently(shop, "close")

    lease = shop.hold()
    sa.event.listen(shop.sync_session, "after_begin", close, once=True)
    shop.run(shop.session.execute(sa.insert(Order)))
    assert (shop.is_locked(), lease._abandoned) == (True, True)
    shop.commit()
    assert (shop.orders(), shop.is_locked()) == (1, False)


def test_rejected_commit_releases_the_lock(shop, caplog):
    shop.hold()
    for statement in (
        "PRAGMA foreign_keys = ON",
        "CREATE TABLE lines (id int REFERENCES orders DEFERRABLE INITIALLY DEFERRED)",
        "INSERT INTO lines VALUES (7)",
    ):
        shop.run(shop.session.execute(sa.text(statement)))
    with pytest.raises(sa.exc.IntegrityError):
        shop.commit()
    assert not shop.is_locked()
    assert not caplog.records


@pytest.mark.parametrize("cause", ["listener", "invalidated"])
def test_failure_before_the_commit_is_sent_releases_the_lock(shop, cause):
    shop.hold()
    if cause == "listener":
        sa.event.listen(shop.sync_session.bind, "commit", lambda _: 1 / 0)
    connection = shop.run(shop.session.connection())
    if cause == "invalidated":
        shop.run(connection.invalidate())
    with pytest.raises((ZeroDivisionError, sa.exc.PendingRollbackError)):
        shop.commit()
    assert not shop.is_locked()


def test_failure_after_the_commit_releases_the_lock(shop):
    shop.buy()
    sa.event.listen(shop.sync_session, "after_commit", lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        shop.commit()
    assert (shop.orders(), shop.is_locked()) == (1, False)


@only_tasks
@pytest.mark.parametrize("library", ["asyncio", "anyio"])
@pytest.mark.parametrize("hangs", [False, True])
def test_cancelled_commit_gets_two_seconds_to_finish(shop, clock, library, hangs):
    lease = shop.buy()
    do_commit = shop.sync_session.bind.dialect.do_commit
    cancels = []

    def slow_commit(connection):
        cancels.pop()()
        for _ in range(5):  # let the event loop deliver the cancellation
            await_result(asyncio.sleep(0))
        if hangs:
            clock(2)
            await_result(asyncio.Event().wait())
        assert shop.is_locked()
        do_commit(connection)

    async def request():
        with anyio.CancelScope() as scope:
            cancels.append(scope.cancel if library == "anyio" else asyncio.current_task().cancel)
            with pytest.raises(asyncio.CancelledError):
                await shop.session.commit()

    with patch_driver(shop, "do_commit", slow_commit):
        shop.run(request())
    assert (shop.orders(), lease.held) == (not hangs, hangs)
    eventually(lambda: shop.is_locked() == hangs)


@only_tasks
def test_event_loop_does_not_spin_while_a_commit_cancelled_by_anyio_finishes(shop):
    shop.buy()
    do_commit = shop.sync_session.bind.dialect.do_commit
    scopes = []

    async def is_loop_idle():
        for _ in range(20):  # let the event loop deliver the cancellation
            await asyncio.sleep(0)
        ready = []
        for _ in range(20):
            await asyncio.sleep(0)
            ready.append(len(asyncio.get_running_loop()._ready))
        return sum(ready) < 10

    def slow_commit(connection):
        scopes[0].cancel()
        assert await_result(is_loop_idle())
        do_commit(connection)

    async def request():
        with anyio.CancelScope() as scope:
            scopes.append(scope)
            await shop.session.commit()

    with patch_driver(shop, "do_commit", slow_commit):
        shop.run(request())
    assert (shop.orders(), scopes[0].cancelled_caught) == (1, True)


@only_tasks
def test_session_listeners_run_in_the_task_that_commits(shop):
    tasks = []
    sa.event.listen(shop.sync_session, "after_commit", lambda _: tasks.append(asyncio.current_task()))

    async def request():
        await shop.session.commit()
        assert tasks == [asyncio.current_task()]

    shop.buy()
    shop.run(request())


@pytest.mark.slow
@pytest.mark.optional
@pytest.mark.gate
def test_read_timeout_during_the_commit_keeps_the_lock(valkey, mariadb):
    with FaultProxy(("127.0.0.1", mariadb.port)) as proxy:
        url = sqlalchemy_url(mariadb.url_of(port=proxy.port))
        engine = sa.create_engine(url, poolclass=sa.NullPool, connect_args={"read_timeout": 2})
        with Session(engine) as session:
            hold_until_commit(redbolt.Lock(valkey.url, "item"), session)
            session.scalar(sa.text("SELECT 1"))
            proxy.hold()
            with pytest.raises(sa.exc.OperationalError):
                session.commit()
    assert raw(valkey, "EXISTS", "item")


@pytest.fixture(scope="module")
def pooled_url():
    """PostgreSQL with prepared transactions, behind PgBouncer in transaction mode."""
    with PostgreSQL(options=["--max_prepared_transactions=8"]) as server, PgBouncer(server) as pooler:
        yield pooler.url


@pytest.mark.slow
@pytest.mark.optional
@pytest.mark.gate
@pytest.mark.parametrize("twophase", [False, True])
def test_commit_behind_pgbouncer_frees_the_lock_and_the_reserved_connection(
    api, forced_engine, valkey, pooled_url, twophase
):
    shop = Shop(api, valkey, sqlalchemy_url(pooled_url), pooled=True, twophase=twophase)
    pool = shop.sync_session.bind.pool
    pools._state_of(pool).has_had_waiter = True

    def buy_cart():
        shop.hold(shop.api.Lock(valkey.url, "book"))
        shop.buy()

    before = shop.orders()
    with shop.runner:
        buy_cart()
        assert (pool.checkedout(), shop.is_locked()) == (1, True)
        shop.commit()
        assert (pool.checkedout(), shop.is_locked(), shop.orders()) == (0, False, before + 1)

        buy_cart()
        error = shop.sync_session.bind.dialect.loaded_dbapi.OperationalError("rejected")
        with patch_driver(shop, "do_commit_twophase" if twophase else "do_commit", error):
            with pytest.raises(sa.exc.OperationalError):
                shop.commit()
        assert shop.is_locked() == twophase  # a prepared transaction can still be committed
        shop.run(shop.session.invalidate())
        shop.run(shop.session.bind.dispose())
