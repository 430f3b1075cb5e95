"""A shop with a SQLAlchemy session, for tests that cover Session and AsyncSession alike."""

import asyncio
import inspect

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column

import redbolt
import redbolt.asyncio.sqlalchemy
from tests.support.clients import raw

only_threads = pytest.mark.parametrize("api", ["threads"], indirect=True)
only_tasks = pytest.mark.parametrize("api", ["tasks"], indirect=True)


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id = mapped_column(sa.Integer, primary_key=True)


class Shop:
    """Wraps a Session or an AsyncSession. Each awaited call runs in its own task."""

    def __init__(self, api, valkey, url, pooled=False, **options):
        self.url, self.runner = valkey.url, asyncio.Runner()
        self.engine = sa.create_engine(url, poolclass=sa.NullPool)
        Base.metadata.create_all(self.engine)
        self.api = redbolt if api == "threads" else redbolt.asyncio
        self._aiosqlite_connections = []
        pool = {} if pooled else {"poolclass": sa.NullPool}
        if api == "threads":
            engine = sa.create_engine(url) if pooled else self.engine
            self.session = self.sync_session = Session(engine, **options)
        else:
            engine = create_async_engine(url.replace("sqlite:", "sqlite+aiosqlite:"), **pool)
            sa.event.listen(engine.sync_engine, "connect", self._note_connection)
            self.session = AsyncSession(engine, **options)
            self.sync_session = self.session.sync_session

    def _note_connection(self, connection, record):
        self._aiosqlite_connections.append(connection.driver_connection)

    def join_closed_connections(self):
        """A cancelled close does not wait for aiosqlite's thread, which fails if the loop is closed first."""
        for connection in self._aiosqlite_connections:
            if not connection._running:
                connection._thread.join()

    def run(self, result):
        async def wait():
            return await result

        return self.runner.run(wait()) if inspect.isawaitable(result) else result

    def hold(self, lock=None, **options):
        lock = lock or self.api.Lock(self.url, "item", **options)
        return self.run(self.api.sqlalchemy.hold_until_commit(lock, self.session))

    def buy(self, lock=None, **options):
        lease = self.hold(lock, **options)
        self.session.add(Order())
        return lease

    def commit(self):
        self.run(self.session.commit())

    def is_locked(self):
        return bool(raw(self.url, "EXISTS", "item"))

    def orders(self):
        with self.engine.connect() as connection:
            return connection.scalar(sa.text("SELECT count(*) FROM orders"))


async def cancel_stuck_close_tasks():
    """Cancel SQLAlchemy's connection-closing tasks repeatedly until they end.

    If SQLAlchemy is cancelled while it closes a connection, it stops aiosqlite's thread. Its closing task may
    then wait for that thread forever, and survive the single cancellation at the loop's shutdown.
    """
    for task in asyncio.all_tasks():
        if "_terminate_graceful_close" in repr(task.get_coro()):
            while not (await asyncio.wait([task], timeout=1))[0]:
                task.cancel()
