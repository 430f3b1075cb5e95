"""Lock cycles on PostgreSQL and MariaDB, with fsync enabled."""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from itertools import count
from statistics import median
from typing import Any

import pytest

import redbolt.sql
from bench.cycles.scenarios import Result, Scenario, Setup, at_most
from bench.harness import environments
from bench.harness.runner import LEASE, Slice, figures, ratios, summary
from bench.peers.in_process import Python
from tests.support.databases import MariaDB, PostgreSQL

__all__ = ["SERVERS", "OnDatabase"]

SERVERS = PostgreSQL, MariaDB
BARE = "two bare statements"


class Bare:
    """Runs the acquire and release statements directly on a driver cursor, without library overhead."""

    def __init__(self, connection: Any, statements: Any) -> None:
        self._cursor, self._take, self._release = (
            connection.cursor(),
            statements.acquire[0],
            statements.release,
        )
        row = {
            "id": hashlib.sha256(b"bare").digest(),
            "name": b"bare",
            "token": os.urandom(32).hex().encode(),
        }
        self._values = {**row, "heir": b"none", "length": LEASE * 10**6, "record": None}

    def acquire(self, *, blocking: bool) -> bool:
        self._cursor.execute(self._take, self._values)
        return self._cursor.rowcount == 1

    def release(self) -> None:
        self._cursor.execute(self._release, self._values)


class EachTime:
    """An adapter that creates a new lock object for each acquire, as applications typically do."""

    def __init__(self, make: Callable[[], Any]) -> None:
        self._make = make

    def acquire(self, *, blocking: bool) -> bool:
        self._lock = self._make()
        return self._lock.__enter__() is not False

    def release(self) -> None:
        self._lock.__exit__(None, None, None)


class OnDatabase(Scenario):
    """Compares redbolt's SQL lock with its raw statements and with other libraries' advisory locks."""

    fastest = ""

    def __init__(self, setup: Setup, kind: type[PostgreSQL | MariaDB]) -> None:
        super().__init__(setup, kind.__name__)
        self._stack = stack = ExitStack()
        try:
            server = stack.enter_context(kind(fsync=True))
        except pytest.skip.Exception as why:
            self.leave_out(kind.__name__, str(why))
            return
        stack.callback(redbolt.close)
        with redbolt.sql.Lock(server.url, "bare") as lock:  # the first acquire creates the table and row
            statements = lock._session_backend.statements
        connection = stack.enter_context(closing(server.connect(autocommit=True)))
        if kind is PostgreSQL:
            connection.prepare_threshold = None  # prepared statements fail behind a pooler
        numbers = count()
        self.rows += [
            Python(BARE, Bare(connection, statements)),
            Python("redbolt Lock", EachTime(lambda: redbolt.sql.Lock(server.url, "bench"))),
            Python(
                "redbolt Lock, new names", EachTime(lambda: redbolt.sql.Lock(server.url, f"{next(numbers)}"))
            ),
        ]
        try:
            sys.path.append(environments.site_packages("sql-peers"))
        except environments.Unavailable as why:
            self.leave_out("django-pglock and sqlalchemy-dlock", str(why))
        else:
            self._add_peers(server)

    def _add_peers(self, server: Any) -> None:
        import django
        import sqlalchemy
        from django.conf import settings
        from sqlalchemy_dlock import create_sadlock

        driver = "psycopg" if server.kind == "postgresql" else "pymysql"
        engine = sqlalchemy.create_engine(server.url.replace("://", f"+{driver}://"))
        self._stack.callback(engine.dispose)
        connection = self._stack.enter_context(engine.connect())
        # Without a timeout, sqlalchemy-dlock's `with` statement fails on MariaDB.
        dlock = EachTime(
            lambda: create_sadlock(
                connection, "dlock", contextual_timeout=LEASE if driver == "pymysql" else None
            )
        )
        self.rows.append(Python("sqlalchemy-dlock", dlock))
        if server.kind == "postgresql":
            login = {"NAME": "shop", "USER": "shop", "PASSWORD": "secret", "HOST": "127.0.0.1"}
            database = {"ENGINE": "django.db.backends.postgresql", "PORT": server.port, **login}
            settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["pgactivity", "pglock"])
            django.setup()
            import pglock

            self.rows.append(Python("django-pglock", EachTime(lambda: pglock.advisory("pglock"))))

    def judge(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        times = ratios(slices[name], slices[BARE])
        targets = [at_most(1.25, BARE, median(times))] if name == "redbolt Lock" else []
        return {"row": name, **figures(slices[name]), "ratio": summary(times), "targets": targets}

    def close(self) -> None:
        """Close all connections, and stop the server."""
        self._stack.close()
