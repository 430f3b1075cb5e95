"""`idempotent` and `once` in their caller's SQLAlchemy transaction."""
# ruff: noqa: F811

import asyncio
import gc
import threading
from contextlib import asynccontextmanager, suppress

import pytest
from sqlalchemy import event, insert, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import redbolt
import redbolt.asyncio
from redbolt._services.idempotent.withholding import WithheldResult
from tests.services.jobs.orders import Order, add, engine, in_event_loop, outcomes_are_recorded, shop  # noqa: F401
from tests.support.clients import eventually
from tests.support.databases import mariadb, postgresql  # noqa: F401

pytestmark = pytest.mark.usefixtures("forced_engine")

DATABASES = pytest.mark.parametrize(
    "engine",
    [
        "sqlite",
        pytest.param("postgresql", marks=[pytest.mark.optional, pytest.mark.slow]),
        pytest.param("mariadb", marks=[pytest.mark.optional, pytest.mark.slow]),
    ],
    indirect=True,
)


def on_postgresql(test):
    test = pytest.mark.parametrize("engine", ["postgresql"], indirect=True)(test)
    return pytest.mark.optional(pytest.mark.slow(test))


def change(session):
    session.get(Order, 1).note = "paid"


def add_and_flush(session):
    session.add_all([Order(), Order()])
    session.flush()


def execute_without_parameters(session):
    session.connection().exec_driver_sql("DELETE FROM orders", execution_options={"no_parameters": True})


WRITES = {
    "add": add,
    "change": change,
    "delete": lambda session: session.delete(session.get(Order, 1)),
    "flush": add_and_flush,
    "execute": lambda session: session.execute(text("DELETE FROM orders")),
    "executemany": lambda session: session.execute(text("DELETE FROM orders WHERE id = :a"), [{"a": 1}] * 2),
    "no_parameters": execute_without_parameters,
}


def flushed(session):
    session.execute(insert(Order))


@DATABASES
def test_result_follows_the_session_after_each_kind_of_write(shop, engine):
    for kind, write in WRITES.items():
        for end, state in ("rollback", "unknown"), ("close", "unknown"), ("commit", "stored"):
            pay = shop.payment(write)
            with Session(engine) as session:
                session.merge(Order(id=1, note="new"))
                session.commit()
                assert (pay(session), pay(session), shop.state()) == (1, 1, "withheld"), kind
                getattr(session, end)()
                assert shop.state() == state, (kind, end)


@DATABASES
def test_result_follows_a_connection(shop, engine):
    for end, state in ("rollback", "unknown"), ("close", "unknown"), ("commit", "stored"):
        with engine.connect() as connection:
            shop.payment(flushed)(connection)
            assert shop.state() == "withheld"
            getattr(connection, end)()
            assert shop.state() == state


def test_rollback_is_neither_replayed_nor_repeated(shop, engine):
    pay = shop.payment()
    with Session(engine) as session:
        pay(session)
    with Session(engine) as session, pytest.raises(redbolt.ResultUnavailable, match="rolled back"):
        pay(session)
    assert shop.runs == 1


def test_cache_is_filled_again_after_a_rollback(shop, engine):
    fill = shop.payment(fail_on_data_loss=False)
    with Session(engine) as session:
        fill(session)
        session.rollback()
        assert fill(session) == 2


def test_change_of_the_callers_new_object_counts(shop, engine):
    with Session(engine) as session:
        order = Order()
        session.add(order)
        shop.payment(lambda _: setattr(order, "note", "paid"))(session)
    assert shop.state() == "unknown"


def test_function_without_uncommitted_writes_is_stored_at_once(shop, engine):
    def commit(session):
        add(session)
        session.commit()

    def set_the_same_value(session):
        session.get(Order, 1).note = "new"

    for body in commit, set_the_same_value, lambda session: session.get(Order, 1):
        with Session(engine) as session:
            shop.payment(body)(session)
            assert shop.state() == "stored"


def test_autoflush_of_the_callers_change_does_not_count(shop, engine):
    with Session(engine) as session:
        add(session)
        shop.payment(lambda session: session.scalars(select(Order)).all())(session)
        assert not session.new
    assert shop.state() == "stored"


@DATABASES
def test_autocommit_does_not_count(shop, engine):
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        shop.payment(flushed)(connection)
    assert shop.state() == "stored"


@DATABASES
def test_only_the_rollback_of_a_savepoint_around_the_call_voids_the_result(shop, engine):
    for begin, write in (Session(engine).begin, add), (engine.begin, flushed):
        with begin() as block:
            owner = getattr(block, "session", block)
            flushed(owner)  # SQLite's driver begins its transaction only for a write
            for end in "rollback", "close":
                outer = owner.begin_nested()
                with owner.begin_nested():
                    shop.payment(write)(owner)
                assert shop.state() == "withheld"
                getattr(outer, end)()
                assert shop.state() == "unknown"

            with owner.begin_nested():
                shop.payment(write)(owner)
            owner.begin_nested().rollback()
        assert shop.state() == "stored"


@DATABASES
def test_commit_that_fails_voids_the_result(shop, engine):
    with Session(engine) as session:
        shop.payment(lambda session: session.add(Order(id=1)))(session)
        with pytest.raises(DBAPIError):
            session.commit()
    assert shop.state() == "unknown"

    with engine.connect() as connection:
        shop.payment(flushed)(connection)
        event.listen(connection, "commit", lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            connection.commit()
        assert shop.state() == "unknown"
        connection.invalidate()


def test_failing_listener_after_the_commit_keeps_the_result(shop, engine):
    with Session(engine) as session:
        event.listen(session, "after_commit", lambda _: 1 / 0)
        shop.payment()(session)
        with pytest.raises(ZeroDivisionError):
            session.commit()
    assert shop.state() == "stored"


def test_commit_does_not_count_for_what_its_listener_adds(shop, engine):
    with Session(engine) as session:
        event.listen(session, "after_commit", shop.payment())
        session.commit()
    assert shop.state() == "unknown"


def test_close_of_an_earlier_transaction_changes_nothing(shop, engine):
    with engine.connect() as connection:
        earlier = connection.begin()
        earlier.commit()
        shop.payment(flushed)(connection)
        earlier.close()
        connection.commit()
    assert shop.state() == "stored"


@on_postgresql
def test_commit_after_a_swallowed_error_voids_the_result(shop, engine):
    for write in add, flushed:
        with Session(engine) as session, session.begin():
            shop.payment(write)(session)
            session.flush()
            with suppress(DBAPIError):
                session.execute(text("SELECT 1 / 0"))
        assert (shop.state(), shop.order_count()) == ("unknown", 1)


@pytest.mark.optional
@pytest.mark.slow
@pytest.mark.parametrize("engine", ["mariadb"], indirect=True)
def test_two_phase_commit_stores_the_result(shop, engine):
    with Session(engine, twophase=True) as session, session.begin():
        shop.payment(flushed)(session)
        assert shop.state() == "withheld"
    assert shop.state() == "stored"


def test_collected_session_voids_the_result_in_another_thread(shop, engine, monkeypatch):
    settle = WithheldResult._settle
    threads = []

    def note_thread(*arguments):
        threads.append(threading.current_thread())
        return settle(*arguments)

    monkeypatch.setattr(WithheldResult, "_settle", note_thread)
    shop.payment()(Session(engine))
    gc.collect()
    eventually(lambda: shop.state() == "unknown")
    assert threading.current_thread() not in threads


@pytest.mark.parametrize("mode", ["create_savepoint", "conditional_savepoint"])
def test_session_that_has_joined_a_transaction_does_not_count(shop, engine, mode):
    shop.payment(id)(None)  # installs the hooks
    with engine.connect() as connection:
        for write in add, flushed, add_and_flush:
            with connection.begin(), Session(connection, join_transaction_mode=mode) as session:
                shop.payment(write)(session)
                assert shop.state() == "stored"

        shop.payment(flushed)(connection)  # the connection's next transaction does count
    assert shop.state() == "unknown"


def test_session_that_begins_its_connections_transaction_counts(shop, engine):
    for write in add, flushed:
        with engine.connect() as connection, Session(connection) as session:
            shop.payment(write)(session)
        assert shop.state() == "unknown"


def test_other_thread_gets_a_withheld_result_only_with_its_session(shop, engine, background):
    for write in add, flushed:
        pay = shop.payment(write, blocking=False)
        with Session(engine) as session, Session(engine) as other:
            pay(session)
            assert background.submit(pay, session).result(20) == 1
            with pytest.raises(redbolt.LockTimeout):
                background.submit(pay, other).result(20)


def test_commit_starts_no_thread(shop, engine, monkeypatch):
    monkeypatch.setattr("redbolt._services.jobs.outcome_threads.ForegroundThread", None)
    with Session(engine) as session, session.begin():
        shop.payment()(session)
    assert shop.state() == "stored"


def test_job_holds_its_lock_until_the_end_and_counts_only_after_a_commit(shop, engine, background):
    job = shop.job()
    with Session(engine) as session:
        assert (job(session), background.submit(job, session).result(20)) == (1, None)
        session.rollback()
        outcomes_are_recorded()
        assert job(session) == 2
        session.commit()
        outcomes_are_recorded()
        assert job(session) is None


@asynccontextmanager
async def async_sessions(engine):
    driver = {"sqlite": "sqlite+aiosqlite", "postgresql": "postgresql+asyncpg", "mysql": "mysql+aiomysql"}
    async_engine = create_async_engine(engine.url.set(drivername=driver[engine.name]))
    try:
        yield lambda: AsyncSession(async_engine)
    finally:
        await asyncio.to_thread(outcomes_are_recorded)
        await async_engine.dispose()
        await redbolt.asyncio.close()


async def add_async(session):
    add(session)


async def flushed_async(session):
    await session.execute(insert(Order))


@DATABASES
@in_event_loop
async def test_result_follows_an_async_session(shop, engine):
    async with async_sessions(engine) as new_session:
        for write in add_async, flushed_async, lambda session: asyncio.create_task(flushed_async(session)):
            for end, state in ("rollback", "unknown"), ("commit", "stored"):
                pay = shop.async_payment(write)
                async with new_session() as session:
                    assert await asyncio.gather(pay(session), pay(session)) == [1, 1]
                    assert shop.state() == "withheld"
                    await getattr(session, end)()
                await asyncio.to_thread(outcomes_are_recorded)
                assert shop.state() == state


@in_event_loop
async def test_task_that_is_not_awaited_does_not_count_nor_hide_the_functions_write(shop, engine):
    async def start_task(session, writes_too):
        async def write_and_wait():
            add(session)
            has_written.set()
            await may_end.wait()

        if writes_too:
            add(session)
        has_written = asyncio.Event()
        tasks.append(asyncio.create_task(write_and_wait()))
        await has_written.wait()

    may_end = asyncio.Event()
    tasks = []
    async with async_sessions(engine) as new_session, new_session() as session:
        for writes_too, state in (False, "stored"), (True, "withheld"):
            await shop.async_payment(lambda session, too=writes_too: start_task(session, too))(session)
            assert shop.state() == state
        may_end.set()
        await asyncio.gather(*tasks)


async def check_async_job(shop, engine, servers):
    @redbolt.once(servers, shop.name, every="1d")
    async def job(session):
        add(session)
        return "done"

    async with async_sessions(engine) as new_session:
        for end, result in ("rollback", "done"), ("commit", "done"), ("commit", None):
            async with new_session() as session:
                assert await asyncio.create_task(job(session)) == result
                assert await job(session) is None
                await getattr(session, end)()
            await asyncio.to_thread(outcomes_are_recorded)


@in_event_loop
async def test_async_job_counts_only_after_a_commit(shop, engine):
    await check_async_job(shop, engine, shop.url)


@on_postgresql
@pytest.mark.parametrize("servers", ["url", "async_engine"])
@in_event_loop
async def test_async_job_with_its_lock_in_the_database(shop, engine, postgresql, servers):
    async_engine = create_async_engine(engine.url.set(drivername="postgresql+asyncpg"))
    try:
        await check_async_job(shop, engine, postgresql.url if servers == "url" else async_engine)
    finally:
        await async_engine.dispose()


def test_call_does_not_list_all_changes_of_a_batch(shop, engine, monkeypatch):
    for name in "new", "dirty", "deleted":
        monkeypatch.delattr(Session, name)  # each copies its objects, so a batch would take quadratic time
    with Session(engine) as session:
        shop.payment()(session)
        assert shop.state() == "withheld"
