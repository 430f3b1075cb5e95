"""An SQLAlchemy table, and functions under `idempotent` and `once` that write to it."""

import asyncio
import threading
import uuid
from functools import wraps

import pytest
from sqlalchemy import String, create_engine, func, insert, make_url, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import redbolt
from redbolt._services.idempotent.placeholders import state_of
from tests.support.clients import eventually, raw


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    note: Mapped[str] = mapped_column(String(20), default="new")


def add(session):
    session.add(Order())


def in_event_loop(test):
    return wraps(test)(lambda **fixtures: asyncio.run(test(**fixtures)))


def outcomes_are_recorded():
    eventually(lambda: all(thread.name != "redbolt-outcome" for thread in threading.enumerate()), 20)


class Shop:
    """Decorates functions that return the number of their run. Each gets a new name."""

    def __init__(self, url, engine):
        self.url = url
        self.engine = engine
        self._start_over()

    def _start_over(self):
        self.name = uuid.uuid4().hex
        self.runs = 0

    def _counted(self, body):
        def function(session):
            self.runs += 1
            body(session)
            return self.runs

        return function

    def payment(self, body=add, **options):
        self._start_over()
        # The long timeout lets a commit wait for its record even on a stalled machine.
        return redbolt.idempotent(self.url, self.name, node_timeout=10, **options)(self._counted(body))

    def async_payment(self, body):
        self._start_over()

        @redbolt.idempotent(self.url, self.name)
        async def pay(session):
            self.runs += 1
            await body(session)
            return self.runs

        return pay

    def job(self):
        self._start_over()
        return redbolt.once(self.url, self.name, every="1d")(self._counted(add))

    def state(self):
        return state_of(raw(self.url, "GET", f"redbolt_result:{{{self.name}}}"))

    def order_count(self):
        with self.engine.connect() as connection:
            return connection.scalar(select(func.count()).select_from(Order))


@pytest.fixture
def engine(request, tmp_path):
    """An engine for a database with one order. That is SQLite, unless the test's parameter names a server."""
    kind = getattr(request, "param", "sqlite")
    if kind == "sqlite":
        engine = create_engine(f"sqlite:///{tmp_path}/shop")
    else:
        driver = {"postgresql": "postgresql+psycopg", "mariadb": "mysql+pymysql"}[kind]
        engine = create_engine(make_url(request.getfixturevalue(kind).url).set(drivername=driver))
    with engine.begin() as connection:
        if kind == "sqlite":
            connection.exec_driver_sql("PRAGMA synchronous = OFF")
        Base.metadata.drop_all(connection)
        Base.metadata.create_all(connection)
        connection.execute(insert(Order))
    yield engine
    Base.metadata.drop_all(engine)
    engine.dispose()


@pytest.fixture
def shop(valkey, engine):
    yield Shop(valkey.url, engine)
    outcomes_are_recorded()
