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
from bench.harness.runner import LEASE, Slice, latency_percentiles, ratios, summary
from bench.peers.in_process import LockRow
from tests.support.databases import MariaDB, PostgreSQL

__all__ = ["SERVERS", "SqlLocks"]

SERVERS = PostgreSQL, MariaDB
RAW_STATEMENTS_ROW = "two bare statements"


class RawStatements:
    """Runs the acquire and release statements directly on a driver cursor, without library overhead."""

    def __init__(self, connection: Any, statements: Any) -> None:
        self._cursor, self._acquire, self._release = (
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
        self._cursor.execute(self._acquire, self._values)
        return self._cursor.rowcount == 1

    def release(self) -> None:
        self._cursor.execute(self._release, self._values)


class NewLockPerAcquire:
    """An adapter that creates a new lock object for each acquire, as applications typically do."""

    def __init__(self, make: Callable[[], Any]) -> None:
        self._make = make

    def acquire(self, *, blocking: bool) -> bool:
        self._lock = self._make()
        return self._lock.__enter__() is not False

    def release(self) -> None:
        self._lock.__exit__(None, None, None)


class SqlLocks(Scenario):
    """Compares redbolt's SQL lock with its raw statements and with other libraries' advisory locks."""

    best_cpu_pinning = ""

    def __init__(self, setup: Setup, kind: type[PostgreSQL | MariaDB]) -> None:
        super().__init__(setup, kind.__name__)
        self._stack = stack = ExitStack()
        try:
            server = stack.enter_context(kind(fsync=True))
        except pytest.skip.Exception as reason:
            self.skip_peer(kind.__name__, str(reason))
            return
        stack.callback(redbolt.close)
        with redbolt.sql.Lock(server.url, "bare") as lock:  # the first acquire creates the table and row
            statements = lock._session_backend.statements
        connection = stack.enter_context(closing(server.connect(autocommit=True)))
        if kind is PostgreSQL:
            connection.prepare_threshold = None  # prepared statements fail behind a pooler
        numbers = count()
        self.rows += [
            LockRow(RAW_STATEMENTS_ROW, RawStatements(connection, statements)),
            LockRow("redbolt Lock", NewLockPerAcquire(lambda: redbolt.sql.Lock(server.url, "bench"))),
            LockRow(
                "redbolt Lock, new names",
                NewLockPerAcquire(lambda: redbolt.sql.Lock(server.url, f"{next(numbers)}")),
            ),
        ]
        try:
            sys.path.append(environments.site_packages("sql-peers"))
        except environments.Unavailable as reason:
            self.skip_peer("django-pglock and sqlalchemy-dlock", str(reason))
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
        dlock = NewLockPerAcquire(
            lambda: create_sadlock(
                connection, "dlock", contextual_timeout=LEASE if driver == "pymysql" else None
            )
        )
        self.rows.append(LockRow("sqlalchemy-dlock", dlock))
        if server.kind == "postgresql":
            credentials = {"NAME": "shop", "USER": "shop", "PASSWORD": "secret", "HOST": "127.0.0.1"}
            database = {"ENGINE": "django.db.backends.postgresql", "PORT": server.port, **credentials}
            settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["pgactivity", "pglock"])
            django.setup()
            import pglock

            self.rows.append(LockRow("django-pglock", NewLockPerAcquire(lambda: pglock.advisory("pglock"))))

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        times = ratios(slices[name], slices[RAW_STATEMENTS_ROW])
        targets = [at_most(1.25, RAW_STATEMENTS_ROW, median(times))] if name == "redbolt Lock" else []
        return {"row": name, **latency_percentiles(slices[name]), "ratio": summary(times), "targets": targets}

    def close(self) -> None:
        """Close all connections, and stop the server."""
        self._stack.close()
