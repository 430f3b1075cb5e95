"""Shared helpers that create SQLAlchemy engines and connect locks to a database."""

from types import SimpleNamespace

import pymysql
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine

import redbolt
from redbolt.sql import Lock

TIMEOUT = 30  # seconds; long enough to retry a slow login


def lock_once(database):
    """Hold a lock once, and close its connections."""
    try:
        with Lock(database, "login", blocking_timeout=TIMEOUT) as lock:
            assert lock.owned()
    finally:
        redbolt.close()


def engine_for(url, driver, **options):
    url = url.replace("://", f"+{driver}://", 1)
    if driver in ("psycopg_async", "asyncpg", "aiomysql"):
        return create_async_engine(url, **options)
    if driver == "mysqldb":
        options["module"] = _fake_mysqlclient()
    return sqlalchemy.create_engine(url, **options)


def listen(engine, event, hook):
    sqlalchemy.event.listen(getattr(engine, "sync_engine", engine), event, hook)


def execute_on_connect(engine, *statements):
    def hook(connection, record):
        cursor = connection.cursor()
        for statement in statements:
            cursor.execute(statement)
        connection.commit()

    listen(engine, "connect", hook)


class ForeignConnection:
    """Imitates a connection of a driver other than PyMySQL.

    It ignores the TLS options, so only the lock's own certificate check can reject a server.
    """

    def __init__(self, passwd=None, db=None, ssl=None, ssl_mode=None, **arguments):
        self._inner = pymysql.connect(**{"password": passwd, "database": db, **arguments})

    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._inner, name)


def _fake_mysqlclient():
    """Return a stand-in for mysqlclient, which has no wheels."""
    return SimpleNamespace(**{**vars(pymysql), "connect": ForeignConnection})
