"""hold_until_commit with a Session and an AsyncSession."""

import asyncio
import gc
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from unittest.mock import MagicMock, Mock, patch

import pytest
import redis
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, create_async_engine
from sqlalchemy.orm import Session

import redbolt
import redbolt.asyncio.sqlalchemy
import redbolt.sql
from redbolt._services.until_commit.locks import TransactionLocks
from redbolt.sqlalchemy import hold_until_commit
from tests.services.until_commit.sessions import Order, only_tasks, only_threads
from tests.services.until_commit.settings import sqlalchemy_url
from tests.support.clients import eventually, raw, urls_of

LOCKS = {
    "Lock": lambda api, urls: api.Lock(urls[0], "item"),
    "shared object": lambda api, urls: api.Lock(urls[0], "item", thread_local=False),
    "unconfirmed": lambda api, urls: api.Lock(urls[0], "item", confirm_release=False),
    "RedLock": lambda api, urls: api.RedLock(urls, "item"),
    "ReentrantLock": lambda api, urls: api.ReentrantLock(urls[0], "item"),
    "ReentrantRedLock": lambda api, urls: api.ReentrantRedLock(urls, "item"),
    "FairLock": lambda api, urls: api.FairLock(urls[0], "item"),
    "FencedLock": lambda api, urls: api.FencedLock(urls[0], "item"),
    "read": lambda api, urls: api.ReadWriteLock(urls[0], "item").read,
    "write": lambda api, urls: api.ReadWriteLock(urls[0], "item").write,
    "Semaphore": lambda api, urls: api.Semaphore(urls[0], "item", 1),
}


@pytest.mark.parametrize("end", ["commit", "rollback", "close"])
@pytest.mark.parametrize("kind", LOCKS)
def test_lock_is_held_until_the_transaction_ends(shop, valkeys, kind, end, caplog):
    def new(kind=kind):
        return LOCKS[kind](shop.api, urls_of(valkeys))

    lease = shop.buy(new())
    gc.collect()
    assert shop.hold(new()) is lease
    assert lease.held
    contender = new("write" if kind == "read" else kind)
    assert shop.run(contender.locked())

    shop.run(getattr(shop.session, end)())
    assert not lease.held
    eventually(lambda: not shop.run(contender.locked()))
    assert shop.orders() == (end == "commit")
    assert not caplog.records


def test_lock_is_released_after_the_commit_with_one_command(shop):
    seen = []
    sa.event.listen(shop.sync_session, "after_commit", lambda _: seen.append(shop.is_locked()))
    for _ in range(4):  # the first releases find out which command the server supports
        raw(shop.url, "CONFIG", "RESETSTAT")
        shop.buy()
        shop.commit()

    stats = raw(shop.url, "INFO", "commandstats")
    assert seen == [True] * 4
    assert stats["cmdstat_set"]["calls"] == stats["cmdstat_delifeq"]["calls"] == 1
    assert not {"cmdstat_get", "cmdstat_getrange", "cmdstat_eval", "cmdstat_evalsha"} & stats.keys()


@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_end_of_a_savepoint_keeps_the_lock(shop, end):
    savepoint = shop.run(shop.session.begin_nested())
    shop.buy()
    shop.run(getattr(savepoint, end)())
    assert shop.is_locked()
    shop.commit()
    assert not shop.is_locked()


@pytest.mark.parametrize("event", ["before_commit", "after_flush"])
def test_lease_lost_during_the_last_flush_rolls_back(shop, clock, event):
    shop.buy(timeout=100)
    sa.event.listen(shop.sync_session, event, lambda *_: clock(101), once=True)
    with pytest.raises(redbolt.LockLost, match="before the commit"):
        shop.commit()
    shop.commit()
    assert shop.orders() == 0
    eventually(lambda: not shop.is_locked())


def test_lease_lost_in_autocommit_mode_is_reported_truly_and_stops_the_flush(shop, clock):
    shop.run(shop.session.connection(execution_options={"isolation_level": "AUTOCOMMIT"}))
    shop.buy(timeout=100)
    shop.run(shop.session.flush())
    shop.session.add(Order())
    clock(101)
    with pytest.raises(redbolt.LockLost, match=r"rolled back \(statements in autocommit mode are not\)"):
        shop.commit()
    assert shop.orders() == 1


def test_failed_commit_releases_the_lock(shop):
    shop.hold()
    shop.run(shop.session.execute(sa.insert(Order).values(id=1)))
    shop.session.add(Order(id=1))
    with pytest.raises(sa.exc.IntegrityError):
        shop.commit()
    assert not shop.is_locked()


def test_commit_that_can_be_retried_keeps_the_lock(shop):
    shop.buy()
    sa.event.listen(shop.sync_session, "before_commit", lambda _: 1 / 0, once=True)
    with pytest.raises(ZeroDivisionError):
        shop.commit()
    assert shop.is_locked()
    shop.commit()
    assert (shop.orders(), shop.is_locked()) == (1, False)


def test_failed_release_after_the_commit_is_only_logged(shop, valkey, caplog):
    shop.buy()
    valkey.kill()
    shop.commit()
    assert shop.orders() == 1
    assert "not released cleanly" in caplog.text


@pytest.mark.parametrize(
    "options",
    [
        {"blocking": False},
        {"blocking_timeout": 0.05},
        pytest.param({"timeout": 0.1}, marks=[pytest.mark.slow, pytest.mark.gate]),
    ],
)
def test_wait_ends_with_a_timeout_that_names_the_holder(shop, options):
    with Session(shop.engine) as other:
        hold_until_commit(redbolt.Lock(shop.url, "item"), other)
        with pytest.raises(redbolt.LockTimeout, match=r"test_sqlalchemy\.py"):
            shop.hold(**options)


def test_write_lock_covers_reads_but_a_read_lock_cannot_be_upgraded(shop):
    lock = shop.api.ReadWriteLock(shop.url, "item")
    assert shop.hold(lock.write) is shop.hold(lock.read)
    shop.commit()
    shop.hold(lock.read)
    with pytest.raises(redbolt.LockError, match="write lock first"):
        shop.hold(lock.write)


def test_garbage_collected_session_releases_the_lock(shop):
    session = type(shop.session)()
    lease = shop.run(shop.api.sqlalchemy.hold_until_commit(shop.api.Lock(shop.url, "item"), session))
    del session
    eventually(lambda: gc.collect() >= 0 and not shop.is_locked())
    assert not lease.held


def test_hold_until_commit_uses_the_result_of_a_mocked_acquire(shop):
    with patch.object(shop.api.Lock, "acquire", side_effect=[False, True]):
        with pytest.raises(redbolt.LockTimeout):
            shop.hold()
        shop.buy()
    shop.commit()
    assert shop.orders() == 1


@pytest.mark.parametrize("is_free", [True, False])
def test_hold_until_commit_works_with_all_mocks_of_the_manual(shop, is_free):
    with (
        patch.object(shop.api.Lock, "acquire", return_value=is_free),
        patch.object(shop.api.Lock, "release"),
        patch.object(shop.api.Lock, "held", True),
        nullcontext() if is_free else pytest.raises(redbolt.LockTimeout),
    ):
        shop.buy(blocking_timeout=2)
        shop.commit()
    assert shop.orders() == is_free


def test_mocked_session_gets_the_lock(forced_engine, valkey):
    session = MagicMock(spec=Session)
    assert hold_until_commit(redbolt.Lock(valkey.url, "item"), session).held
    TransactionLocks.of(session.get_transaction(), {}).release()


@only_threads
def test_pool_thread_does_not_reenter_for_another_request(shop):
    lock = redbolt.ReentrantLock(shop.url, "item")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(shop.hold, lock).result()
        assert not pool.submit(lock.acquire, blocking=False).result()
        waiting = pool.submit(lock.acquire)
        eventually(lambda: lock._wait_queue.waiters)
        shop.commit()
        assert waiting.result(10)
        pool.submit(lock.release).result()


@only_threads
@pytest.mark.parametrize("kind", [redbolt.Lock, redbolt.ReentrantLock])
def test_mixing_with_a_plain_with_block_raises_instead_of_deadlocking(shop, kind):
    with kind(shop.url, "item") as lock:
        with pytest.raises(redbolt.LockError, match="outside the transaction"):
            shop.hold(lock)
        assert lock.owned()

    shop.hold(lock)
    with pytest.raises(redbolt.LockError, match="wait for itself"), kind(shop.url, "item"):
        pass


@only_threads
def test_closing_the_session_in_a_forked_child_does_not_release_the_parents_lock(shop):
    shop.hold()
    if (child := os.fork()) == 0:
        try:
            shop.session.close()
            os._exit(not redbolt.Lock(shop.url, "item").locked())
        finally:
            os._exit(2)
    assert os.waitpid(child, 0)[1] == 0
    assert shop.is_locked()


@only_threads
def test_flask_releases_at_the_end_of_the_request(shop):
    import flask
    import flask_sqlalchemy

    app = flask.Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
    db = flask_sqlalchemy.SQLAlchemy(app)
    with app.app_context():
        hold_until_commit(redbolt.Lock(shop.url, "item"), db.session)
        assert shop.is_locked()
    assert not shop.is_locked()


@only_tasks
def test_cancelled_task_releases_the_lock_of_its_scoped_session(shop):
    scoped = async_scoped_session(lambda: shop.session, asyncio.current_task)

    async def request():
        async with asyncio.timeout(None) as timeout, scoped.begin():
            await redbolt.asyncio.sqlalchemy.hold_until_commit(shop.api.Lock(shop.url, "item"), scoped)
            assert shop.is_locked()
            timeout.reschedule(0)
            await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        shop.run(request())
    assert not shop.is_locked()


@only_threads
@pytest.mark.parametrize("end", ["close", "rollback", "commit"])
def test_transaction_ended_while_its_thread_waits_keeps_no_lock(shop, background, end):
    with redbolt.Lock(shop.url, "item") as lock:
        holding = background.submit(shop.hold)
        eventually(lambda: lock._wait_queue.waiters)
        getattr(shop.session, end)()

    with pytest.raises(redbolt.LockError, match="another thread ended"):
        holding.result(10)
    assert not shop.is_locked()


@only_tasks
def test_session_closed_during_the_wait_keeps_no_lock(shop):
    async def request():
        lock = shop.api.Lock(shop.url, "item")
        async with lock:
            holding = asyncio.create_task(redbolt.asyncio.sqlalchemy.hold_until_commit(lock, shop.session))
            await asyncio.sleep(0)
            await shop.session.close()
        await holding

    with pytest.raises(redbolt.LockError, match="another task ended"):
        shop.run(request())
    assert not shop.is_locked()


@pytest.mark.parametrize(
    ("make", "advice"),
    [
        (lambda url: redbolt.sql.Lock("postgresql://127.0.0.1:1/shop", "item"), "verify"),
        (lambda url: redbolt.ReadWriteLock(url, "item"), "lock.write"),
        (lambda url: redbolt.MultiLock([redbolt.Lock(url, "item")]), "each lock"),
        (lambda url: redbolt.asyncio.Lock(url, "item"), "pass redbolt.Lock"),
        (lambda url: redbolt.CountDownLatch(url, "item"), "has a lease"),
        (lambda url: redis.Redis.from_url(url).lock("item"), "pass redbolt.Lock"),
        (lambda url: Mock(spec=redbolt.Lock), "isolated_locks"),
    ],
)
def test_unsupported_lock_raises_with_an_alternative(valkey, make, advice):
    with pytest.raises(TypeError, match=advice):
        hold_until_commit(make(valkey.url), Session())


def test_error_for_an_async_session_suggests_the_asyncio_function(valkey):
    with pytest.raises(TypeError, match=r"redbolt\.asyncio\.sqlalchemy"):
        hold_until_commit(redbolt.Lock(valkey.url, "item"), AsyncSession())


@pytest.mark.heavy
def test_importing_redbolt_imports_no_framework():
    code = (
        "import sys, redbolt.asyncio, redbolt.compat; assert not {'django', 'sqlalchemy'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.gate(whole=True)
@pytest.mark.parametrize("as_option", [False, True])
@pytest.mark.parametrize("level", [None, "READ COMMITTED", "REPEATABLE_READ", "AUTOCOMMIT"])
def test_earlier_read_at_repeatable_read_is_refused(valkey, database, level, as_option):
    options = {"isolation_level": level} if level else {}
    options = {"execution_options": options} if as_option else options
    engine = sa.create_engine(sqlalchemy_url(database.url), poolclass=sa.NullPool, **options)
    is_refused = level == "REPEATABLE_READ" or (level is None and database.url.startswith("mysql"))

    with Session(engine) as session:
        first = hold_until_commit(redbolt.Lock(valkey.url, "first"), session)
        session.scalar(sa.text("SELECT 1"))
        assert hold_until_commit(redbolt.Lock(valkey.url, "first"), session) is first
        if is_refused:
            with pytest.raises(redbolt.SetupError, match="READ COMMITTED"):
                hold_until_commit(redbolt.Lock(valkey.url, "second"), session)
        else:
            hold_until_commit(redbolt.Lock(valkey.url, "second"), session)
        assert raw(valkey, "EXISTS", "second") == (not is_refused)


def test_equal_names_on_two_servers_are_separate_locks(shop, valkeys):
    servers = list(valkeys)[:2]
    for server in servers:
        shop.hold(shop.api.Lock(server.url, "item"))
    assert [raw(server, "EXISTS", "item") for server in servers] == [1, 1]

    shop.commit()
    assert [raw(server, "EXISTS", "item") for server in servers] == [0, 0]


@pytest.mark.parametrize("kind", ["Lock", "ReentrantLock", "FairLock"])
@pytest.mark.parametrize(("limit", "error"), [(None, redbolt.LockError), (20, redbolt.LockTimeout)])
def test_call_inside_the_callers_own_block_raises_at_once(shop, kind, limit, error):
    new = partial(getattr(shop.api, kind), shop.url, "item", blocking_timeout=limit)

    async def in_task():
        async with new():
            await redbolt.asyncio.sqlalchemy.hold_until_commit(new(), shop.session)

    def in_thread():
        with new():
            shop.hold(new())

    with pytest.raises(error if kind == "Lock" else redbolt.LockError, match="outside the transaction"):
        shop.run(in_thread() if shop.api is redbolt else in_task())


@only_threads
def test_holding_another_lock_does_not_check_the_earlier_leases(shop):
    leases = [shop.hold(redbolt.Lock(shop.url, f"item:{number}")) for number in range(20)]
    examined = []
    held = redbolt.Lease.held
    with patch.object(redbolt.Lease, "held", property(lambda self: examined.append(self) or held.fget(self))):
        shop.hold()
    assert not set(examined) & set(leases)


@pytest.mark.parametrize(
    ("owner", "name"), [(sa.orm.SessionTransaction, "_prepare_impl"), (sa.Connection, "_commit_impl")]
)
def test_missing_sqlalchemy_internal_raises_before_the_acquire(shop, monkeypatch, owner, name):
    monkeypatch.delattr(owner, name)
    with pytest.raises(redbolt.SetupError, match=name):
        shop.hold()
    assert not shop.is_locked()


def test_error_for_a_core_connection_suggests_committing_inside_the_lock(shop):
    connection = shop.session.bind.connect()
    with pytest.raises(TypeError, match=r"with lock, engine\.begin"):
        shop.run(shop.api.sqlalchemy.hold_until_commit(shop.api.Lock(shop.url, "item"), connection))
    if shop.api is redbolt:
        connection.close()


def test_error_for_an_async_lock_on_a_sync_session_suggests_a_sync_endpoint(shop):
    with pytest.raises(TypeError, match="plain `def` endpoint"):
        shop.run(shop.api.sqlalchemy.hold_until_commit(redbolt.asyncio.Lock(shop.url, "item"), Session()))


@only_tasks
def test_gathered_calls_on_a_busy_pool_reserve_one_connection(shop, tmp_path):
    options = {"poolclass": sa.AsyncAdaptedQueuePool, "pool_size": 1, "max_overflow": 5}
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/pooled", **options)
    locks = [shop.api.Lock(shop.url, name) for name in ("book", "chair", "lamp")]

    async def request():
        async with engine.connect(), AsyncSession(engine) as session:
            calls = [redbolt.asyncio.sqlalchemy.hold_until_commit(lock, session) for lock in locks]
            assert all(lease.held for lease in await asyncio.gather(*calls))
            assert engine.pool.checkedout() == 2
        assert engine.pool.checkedout() == 0
        await engine.dispose()

    shop.run(request())
