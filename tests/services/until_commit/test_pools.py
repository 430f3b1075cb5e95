"""Waiters that have pool connections do not keep the holder from getting a connection.

A `member` queries before it locks, and so waits with a connection. A `guest` locks first. A `cart` takes
several locks, and a `page` only queries.
"""

import sqlite3
from contextlib import ExitStack
from unittest.mock import patch

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import redbolt
import redbolt.asyncio.sqlalchemy
from redbolt._services.until_commit import pools
from redbolt._services.until_commit.connection_reservation import Reservation
from tests.services.until_commit.sessions import Order
from tests.support.actors import each_api
from tests.support.clients import eventually, raw

pytestmark = [each_api, pytest.mark.usefixtures("forced_engine")]


class Buyer:
    """A thread or task with its own session."""

    def __init__(self, actors, url, **binds):
        self.api = redbolt if actors.api == "threads" else redbolt.asyncio
        self.session = (Session if actors.api == "threads" else AsyncSession)(**binds)
        self.actor, self.url = actors.new(), url

    def hold(self, name="item", timeout=20):
        self.lock = self.api.Lock(self.url, name, blocking_timeout=timeout)
        return self.actor.start(lambda: self.api.sqlalchemy.hold_until_commit(self.lock, self.session))

    def hold_cart(self):
        return [self.hold(name).result(10) for name in ("book", "item")][-1]

    def query(self):
        assert self.actor.do(lambda: self.session.scalar(sa.text("SELECT 1"))) == 1

    def run_sync(self, function):
        return function() if self.api is redbolt else self.session.run_sync(lambda _: function())

    def end(self, how="commit"):
        self.actor.do(getattr(self.session, how))


@pytest.fixture
def sql_engine(actors, tmp_path):
    options = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 10, "pool_pre_ping": True}
    if actors.api == "threads":
        engine = sa.create_engine(f"sqlite:///{tmp_path}/shop", **options)
    else:
        url = f"sqlite+aiosqlite:///{tmp_path}/shop"
        engine = create_async_engine(url, poolclass=sa.AsyncAdaptedQueuePool, **options)
    yield engine
    assert engine.pool.checkedout() == 0
    actors.do(engine.dispose)


@pytest.fixture
def new_buyer(actors, valkey, sql_engine):
    def new(**binds):
        buyer = Buyer(actors, valkey.url, **(binds or {"bind": sql_engine}))
        stack.callback(buyer.end, "close")
        return buyer

    with ExitStack() as stack:
        yield new


@pytest.fixture
def after_a_waiter_with_a_connection(new_buyer, valkey):
    member = new_buyer()
    member.query()
    raw(valkey, "SET", "busy", "other", "PX", 100_000)
    with pytest.raises(redbolt.LockTimeout):
        member.hold("busy", 0.01).result(10)
    member.end()


def test_waiter_that_has_not_queried_takes_no_connection(new_buyer, sql_engine):
    member, holder, guest = new_buyer(), new_buyer(), new_buyer()
    member.query()
    member.hold().result(10)
    member.end()

    holder.hold().result(10)
    waiting = guest.hold()
    eventually(lambda: guest.lock._wait_queue.waiters)
    assert sql_engine.pool.checkedout() == 0
    holder.end()
    assert waiting.result(10).held


@pytest.mark.parametrize("member_locks", [False, True])
def test_holder_yields_the_lock_to_a_waiter_that_has_the_last_connection(new_buyer, sql_engine, member_locks):
    member, guest = new_buyer(), new_buyer()
    member.query()
    holding = guest.hold()
    eventually(lambda: pools._state_of(sql_engine.pool).connecting)
    if member_locks:
        assert member.hold().result(5).held
    assert not holding.done()
    member.end()

    lease = holding.result(10)
    guest.query()
    assert lease.held
    guest.end()
    assert not lease.held


@pytest.mark.usefixtures("after_a_waiter_with_a_connection")
def test_first_lock_is_awaited_without_a_connection_even_after_a_connected_waiter(new_buyer, sql_engine):
    guest = new_buyer()
    waiting = guest.hold("busy")
    eventually(lambda: guest.lock._wait_queue.waiters)
    assert sql_engine.pool.checkedout() == 0
    raw(guest.url, "DEL", "busy")
    assert waiting.result(10).held


def test_timeout_after_yielding_the_lock_returns_the_connection(new_buyer, sql_engine, valkey):
    member, guest = new_buyer(), new_buyer()
    member.query()
    holding = guest.hold(timeout=0)
    eventually(lambda: pools._state_of(sql_engine.pool).connecting)
    member.hold().result(10)
    raw(valkey, "SET", "item", "other", "PX", 100_000)
    member.end()

    with pytest.raises(redbolt.LockTimeout):
        holding.result(10)
    assert sql_engine.pool.checkedout() == 0


def test_holder_takes_no_connection_from_an_idle_pool_before_any_connected_waiter(new_buyer, sql_engine):
    new_buyer().hold_cart()
    assert sql_engine.pool.checkedout() == 0


@pytest.mark.usefixtures("after_a_waiter_with_a_connection")
def test_holder_of_any_lock_reserves_a_connection_after_a_connected_waiter(new_buyer, sql_engine):
    new_buyer().hold("new item").result(10)
    assert sql_engine.pool.checkedout() == 1


@pytest.mark.usefixtures("after_a_waiter_with_a_connection")
def test_every_waiting_cart_keeps_its_connection_after_a_connected_waiter(new_buyer, sql_engine, valkey):
    sql_engine.pool._max_overflow = 2
    waiting = {}
    for number in range(3):
        cart = new_buyer()
        cart.hold(f"book-{number}").result(10)
        raw(valkey, "SET", f"busy-{number}", "other", "PX", 100_000)
        waiting[f"busy-{number}"] = cart.hold(f"busy-{number}")
        eventually(lambda cart=cart: cart.lock._wait_queue.waiters)
    connections = sql_engine.pool.checkedout()

    raw(valkey, "DEL", *waiting)
    assert all(future.result(10).held for future in waiting.values())
    assert connections == 3


def test_holder_waiting_for_the_pool_yields_even_if_the_pool_looks_free(new_buyer, sql_engine):
    member, guest = new_buyer(), new_buyer()
    member.query()
    holding = guest.hold()
    eventually(lambda: pools._state_of(sql_engine.pool).connecting)

    # A pool can report a wrong count of checked-out connections after a cancelled connect.
    with patch.object(sql_engine.pool, "checkedout", return_value=0):
        assert member.hold().result(5).held
    member.end()
    assert holding.result(10).held


def test_session_returns_its_unused_connection_before_its_next_lock(new_buyer, sql_engine, valkey):
    page, cart = new_buyer(), new_buyer()
    page.query()
    holding = cart.hold("book")
    eventually(lambda: pools._state_of(sql_engine.pool).connecting)
    page.end()
    holding.result(10)
    assert sql_engine.pool.checkedout() == 1

    raw(valkey, "SET", "busy", "other", "PX", 100_000)
    waiting = cart.hold("busy")
    eventually(lambda: cart.lock._wait_queue.waiters)
    assert sql_engine.pool.checkedout() == 0
    raw(valkey, "DEL", "busy")
    assert waiting.result(10).held


def test_session_closed_while_waiting_for_the_pool_keeps_no_lock_or_connection(new_buyer, sql_engine, actors):
    page, guest = new_buyer(), new_buyer()
    page.query()
    holding = guest.hold()
    eventually(lambda: pools._state_of(sql_engine.pool).connecting)
    actors.do(guest.session.close)
    page.end()

    with pytest.raises(redbolt.LockError, match="ended the transaction"):
        holding.result(10)
    assert (sql_engine.pool.checkedout(), raw(guest.url, "EXISTS", "item")) == (0, 0)


@pytest.mark.usefixtures("after_a_waiter_with_a_connection")
class TestConnectionReservedBeforeSecondLock:
    @pytest.mark.parametrize("end", ["commit", "rollback", "close"])
    @pytest.mark.parametrize("queries", [False, True])
    def test_reserved_connection_is_returned_when_the_transaction_ends(
        self, new_buyer, sql_engine, end, queries
    ):
        guest = new_buyer()
        lease = guest.hold_cart()
        assert sql_engine.pool.checkedout() == 1
        if queries:
            guest.query()
        guest.end(end)
        assert (sql_engine.pool.checkedout(), lease.held) == (0, False)

    def test_repeated_timeouts_do_not_wrap_the_transactions_methods_again(self, new_buyer, sql_engine):
        guest = new_buyer()
        guest.hold_cart()
        transaction = getattr(guest.session, "sync_session", guest.session).get_transaction()
        wrappers = transaction.close, transaction._connection_for_bind
        reservation = Reservation.of(transaction)
        for _ in range(3):
            guest.actor.do(lambda: guest.run_sync(reservation.cancel))
            with pytest.raises(redbolt.LockTimeout):
                guest.hold("busy", 0.002).result(10)
            assert sql_engine.pool.checkedout() == 1
        assert (transaction.close, transaction._connection_for_bind) == wrappers
        guest.query()

    def test_ping_error_on_a_live_connection_does_not_invalidate_it(self, new_buyer, sql_engine):
        guest, invalidated = new_buyer(), []
        sa.event.listen(sql_engine.pool, "invalidate", lambda *details: invalidated.append(details))
        guest.hold("book").result(10)
        waiting = guest.hold("busy")
        eventually(lambda: guest.lock._wait_queue.waiters)

        with patch.object(
            sql_engine.dialect, "do_ping", side_effect=sqlite3.ProgrammingError("in a transaction")
        ):
            raw(guest.url, "DEL", "busy")
            assert waiting.result(10).held
        assert invalidated == []

    @pytest.mark.parametrize("option", ["pool_pre_ping", "pool_recycle"])
    def test_connection_that_dies_during_the_wait_is_replaced(self, new_buyer, sql_engine, option):
        if option == "pool_recycle":
            sql_engine.pool._pre_ping, sql_engine.pool._recycle = False, 3600
        guest, connections = new_buyer(), []
        sa.event.listen(sql_engine.pool, "checkout", lambda connection, *_: connections.append(connection))
        guest.hold("book").result(10)
        waiting = guest.hold("busy")
        eventually(lambda: guest.lock._wait_queue.waiters)
        dead = connections[-1]

        with patch.object(sql_engine.dialect, "do_ping", lambda connection: connection is not dead):
            raw(guest.url, "DEL", "busy")
            assert waiting.result(10).held
            guest.query()
        assert connections[-1] is not dead

    def test_second_lock_at_repeatable_read_is_not_refused(self, new_buyer, sql_engine):
        sql_engine.dialect.default_isolation_level = "REPEATABLE READ"
        guest = new_buyer()
        assert all(guest.hold(name).result(10).held for name in "ab")
        guest.query()

    def test_session_with_per_model_binds_reserves_a_connection(self, new_buyer, sql_engine):
        new_buyer(binds={Order: sql_engine}).hold_cart()
        assert sql_engine.pool.checkedout() == 1
