"""The two connections of a process to a database, and the thread that renews leases on one of them."""

from __future__ import annotations

import atexit
import logging
import random
import threading
import weakref
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Final, Protocol

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._engine.registry import on_close
from redbolt._sessions.backend import PendingAcquire, Unavailable
from redbolt._sql.address import Address
from redbolt._sql.dialect import Conflict, Connection, NoTable, Rows, Values
from redbolt._sql.table import Table
from redbolt.errors import SetupError

__all__ = ["Database", "database_at"]

_log = logging.getLogger("redbolt")
_SECOND: Final = 1_000_000_000
_LEAST_NS: Final = _SECOND // 2  # for a statement that has spent its time waiting for the connection
_CONNECT_NS: Final = 10 * _SECOND  # after that, a new attempt to connect replaces the one under way
_IDLE_NS: Final = 3 * _SECOND  # until unused connections are closed; DROP DATABASE after tests waits for 5 s


class Duty(Protocol):
    """A lease that has to be renewed or removed."""

    due_ns: int

    def tend(self) -> bool:
        """Do that if it is nearly due. Returns whether it needs further care."""


class _Link:
    """One connection that is opened on demand. Threads take turns on it."""

    def __init__(self, address: Address, table: Table) -> None:
        self._address = address
        self._table = table
        self._turn = threading.RLock()  # it knows its owner, so an interrupt cannot leave it locked
        self._idle: Connection | None = None
        self._opening: Future[Connection] | None = None
        self._opening_ns = 0

    def run(self, statement: str, values: Values, until_ns: int) -> Rows:
        connection = None
        try:
            if not self._turn.acquire(timeout=max(0, until_ns - now_ns()) / 1e9):
                raise Unavailable("no reply in time")

            until_ns = max(until_ns, now_ns() + _LEAST_NS)
            connection, self._idle = self._idle or self._open(until_ns), None
            try:
                rows = connection.run(statement, values, until_ns)
            except NoTable:  # only now, since IF NOT EXISTS needs the right to create even if it exists
                self._table.create(connection, until_ns)
                rows = connection.run(statement, values, until_ns)
            self._idle, connection = connection, None
            return rows
        except (Conflict, NoTable) as error:
            self._idle, connection = connection, None
            raise Conflict(str(error) or "the table is missing") from error
        finally:
            if connection is not None:  # a reply may be pending, or the server is no longer the primary
                connection.close()
            with suppress(RuntimeError):
                self._turn.release()

    def _open(self, until_ns: int) -> Connection:
        """Connect in a thread, since neither the look-up of a name nor a driver keeps a short deadline."""
        if self._opening is None or now_ns() > self._opening_ns + _CONNECT_NS:
            self._forget_opening()
            self._opening_ns = now_ns()
            self._opening = Future()
            threading.Thread(
                target=self._connect, args=[self._opening], name="redbolt sql", daemon=True
            ).start()

        opening = self._opening
        try:
            opening.exception((until_ns - now_ns()) / 1e9)
        except TimeoutError:
            raise Unavailable("not connected in time") from None
        self._opening = None
        return opening.result()

    def _connect(self, opening: Future[Connection]) -> None:
        try:
            opening.set_result(self._address.connect())
        except Exception as error:
            opening.set_exception(error)

    def _forget_opening(self) -> None:
        opening, self._opening = self._opening, None
        if opening is not None:
            opening.add_done_callback(lambda done: None if done.exception() else done.result().close())

    def close(self) -> None:
        with self._turn:
            self._forget_opening()
            idle, self._idle = self._idle, None
            if idle is not None:
                idle.close()


class Database:
    """What a process has for one database.

    Attributes:
        fault: why the latest statement has failed; empty if it has not.
        replied_ns: when one has last succeeded.
        lines: the waiters for each row, in the order of their arrival. Only the first one polls.
        needs_sweep: asks the thread to delete some old rows.
    """

    def __init__(self, address: Address) -> None:
        self.shown = address.shown
        self.table = Table(address)
        self.statements = self.table.statements
        self.fault = ""
        self.replied_ns = 0
        self.needs_sweep = False
        self.lines: dict[bytes, list[PendingAcquire]] = {}

        self._for_callers = _Link(address, self.table)
        self._for_thread = _Link(address, self.table)
        self._used_ns = 0

        self._mutex = threading.RLock()
        self._held: weakref.WeakSet[Duty] = weakref.WeakSet()  # renewed while somebody can release them
        self._abandoned: set[Duty] = set()
        self._thread: threading.Thread | None = None
        self._wake = threading.Event()
        self._wake_ns = 0

    def run(self, statement: str, values: Values, until_ns: int, *, in_background: bool = False) -> Rows:
        """Execute one statement.

        Raises:
            Unavailable: there was no reply by the deadline.
            SetupError: the database refuses it.
        """
        try:
            rows = (self._for_thread if in_background else self._for_callers).run(statement, values, until_ns)
        except Unavailable as error:
            self.fault = "" if isinstance(error, Conflict) else str(error)
            raise
        except SetupError as error:
            self.fault = str(error)
            raise SetupError(f"{self.shown} cannot be used for locks: {error}") from error
        finally:
            self._used_ns = now_ns()
            if self._thread is None and not in_background:  # it also closes the connections
                self._start()

        self.fault = ""
        self.replied_ns = self._used_ns
        return rows

    @contextmanager
    def line(self, row: bytes, waiter: PendingAcquire) -> Iterator[list[PendingAcquire]]:
        """Stand in the line for a row."""
        try:
            with self._mutex:
                line = self.lines.setdefault(row, [])
                line.append(waiter)
            yield line
        finally:
            with self._mutex, suppress(KeyError, ValueError):
                self.lines[row].remove(waiter)
                if not self.lines[row]:
                    del self.lines[row]
            self.wake_first(row)

    def wake_first(self, row: bytes) -> None:
        """Have the first waiter for a row look at it now."""
        for waiter in self.lines.get(row, [])[:1]:
            waiter.wake.set()

    def keep(self, lease: Duty, *, is_abandoned: bool = False) -> None:
        """Have the thread tend a lease."""
        with self._mutex:
            (self._abandoned if is_abandoned else self._held).add(lease)
            self._start()
            if lease.due_ns < self._wake_ns:
                self._wake.set()

    def forget(self, lease: Duty) -> None:
        """Note that a lease needs no more care."""
        with self._mutex:
            self._held.discard(lease)
            self._abandoned.discard(lease)

    def _start(self) -> None:
        with self._mutex:
            if self._thread is None:
                self._thread = threading.Thread(target=self._work, name="redbolt sql renewal", daemon=True)
                self._thread.start()

    def _work(self) -> None:
        while self._thread is threading.current_thread():
            self._wake.clear()
            self._tend()
            with self._mutex:
                dues = [lease.due_ns for lease in (*self._held, *self._abandoned)]
                now = now_ns()
                self._wake_ns = min([*dues, now + _SECOND])  # a wait does not count the time of a suspend
                if not dues and not self.lines and now > self._used_ns + _IDLE_NS:
                    self._thread = None
                    break
            self._wake.wait((self._wake_ns - now) / 1e9)

        self._for_callers.close()
        self._tend()
        self._for_thread.close()

    def _tend(self) -> None:
        with self._mutex:
            leases = sorted((*self._held, *self._abandoned), key=lambda lease: lease.due_ns)
        for lease in leases:
            if not lease.tend():
                self.forget(lease)

        if self.needs_sweep:
            self.needs_sweep = False
            try:
                self._sweep(now_ns() + _SECOND)
            except (Unavailable, SetupError) as error:
                _log.debug("old rows of locks were not deleted: %s", error)

    def _sweep(self, until_ns: int) -> None:
        """Delete the old ones among some rows at a random place. That needs no index, and no long scan."""
        rows = self.run(self.statements.stale, {"id": random.randbytes(32)}, until_ns, in_background=True)
        if ids := {f"id{at}": row[0] for at, row in enumerate(rows)}:
            listed = ", ".join(f"%({name})s" for name in ids)
            self.run(self.statements.delete.format(ids=listed), ids, until_ns, in_background=True)

    def close(self) -> None:
        """End the renewals, and close the connections. The next use opens them again."""
        with self._mutex:
            self._held.clear()
            thread, self._thread = self._thread, None
        self._wake.set()
        if thread is not None:
            thread.join(1.0)


_databases: weakref.WeakValueDictionary[object, Database] = weakref.WeakValueDictionary()  # threads keep them
_lock = threading.RLock()


def database_at(address: Address) -> Database:
    """The database of this process with these settings."""
    process.check_process()
    with _lock:
        return _databases.get(address.key) or _databases.setdefault(address.key, Database(address))


def _close() -> None:
    for database in list(_databases.values()):
        database.close()


def _forget() -> None:
    """In a forked child: closing a connection would end it for the parent."""
    global _lock
    _lock = threading.RLock()
    _databases.clear()


process.on_fork(_forget)
on_close(_close)
atexit.register(_close)
