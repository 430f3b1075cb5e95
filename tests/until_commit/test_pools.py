"""Waiters that have connections do not keep the holder from getting one."""

from contextlib import ExitStack

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import redbolt
import redbolt.asyncio.sqlalchemy
from redbolt._until_commit import pools
from tests.support.actors import each_way
from tests.support.clients import eventually, raw
from tests.until_commit.sessions import Order

pytestmark = [each_way, pytest.mark.usefixtures("forced_engine")]


class Buyer:
    """A thread or task with its own session."""

    def __init__(self, actors, url, **binds):
        self.api = redbolt if actors.api == "threads" else redbolt.asyncio
        self.session = (Session if actors.api == "threads" else AsyncSession)(**binds)
        self.actor, self.url = actors.new(), url

    def hold(self, name="item", timeout=20):
        self.lock = self.api.Lock(self.url, name, blocking_timeout=timeout)
        return self.actor.start(lambda: self.api.sqlalchemy.hold_until_commit(self.lock, self.session))

    def query(self):
        assert self.actor.do(lambda: self.session.scalar(sa.text("SELECT 1"))) == 1

    def end(self, how="commit"):
        self.actor.do(getattr(self.session, how))


@pytest.fixture
def sql_engine(actors, tmp_path):
    options = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 10}
    if actors.api == "threads":
        made = sa.create_engine(f"sqlite:///{tmp_path}/shop", **options)
    else:
        url = f"sqlite+aiosqlite:///{tmp_path}/shop"
        made = create_async_engine(url, poolclass=sa.AsyncAdaptedQueuePool, **options)
    yield made
    assert made.pool.checkedout() == 0
    actors.do(made.dispose)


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


def test_waiters_take_no_connection_until_somebody_has_waited_with_one(new_buyer, sql_engine):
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
def test_first_holder_gives_way_to_a_waiter_that_has_the_last_connection(new_buyer, sql_engine, member_locks):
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
class TestConnectingFirst:
    @pytest.mark.parametrize("end", ["commit", "rollback", "close"])
    @pytest.mark.parametrize("queries", [False, True])
    def test_connection_serves_the_transaction_and_ends_with_it(self, new_buyer, sql_engine, end, queries):
        guest = new_buyer()
        lease = guest.hold().result(10)
        assert sql_engine.pool.checkedout() == 1
        if queries:
            guest.query()
        guest.end(end)
        assert (sql_engine.pool.checkedout(), lease.held) == (0, False)

    def test_timeout_returns_the_connection(self, new_buyer, sql_engine):
        with pytest.raises(redbolt.LockTimeout):
            new_buyer().hold("busy", 0.01).result(10)
        assert sql_engine.pool.checkedout() == 0

    def test_cart_at_repeatable_read_is_not_refused(self, new_buyer, sql_engine):
        sql_engine.dialect.default_isolation_level = "REPEATABLE READ"
        guest = new_buyer()
        assert all(guest.hold(name).result(10).held for name in "ab")
        guest.query()

    def test_session_that_binds_its_models_connects_too(self, new_buyer, sql_engine):
        new_buyer(binds={Order: sql_engine}).hold().result(10)
        assert sql_engine.pool.checkedout() == 1
