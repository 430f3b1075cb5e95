"""A statement is cancelled on the server when its caller gives up. Calls survive dropped connections."""

import asyncio
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import pytest

import redbolt.asyncio.sql
from redbolt import LockError, NodesUnavailable, ReleaseUnconfirmed
from redbolt._base.clock import now_ns
from redbolt._locks.sql.postgresql.connection import Connection
from redbolt.sql import Lock
from tests.support import forked
from tests.support.clients import eventually
from tests.support.databases import PgBouncer
from tests.support.timing_checks import timing_check

TTL = 10  # gives the database one second to reply
only_postgresql = pytest.mark.parametrize(
    "database", [pytest.param("postgresql", marks=pytest.mark.optional)], indirect=True
)


@contextmanager
def stall(database):
    """Block the table, as a migration does."""
    statement = "LOCK TABLE redbolt_locks" + (" WRITE" if database.kind == "mysql" else "")
    with closing(database.connect(admin=True)) as connection:
        connection.cursor().execute(statement)
        yield


def active_sessions(database):
    """Return the IDs of the lock user's sessions that are executing a statement."""
    if database.kind == "mysql":
        return database.admin(
            "SELECT id FROM information_schema.processlist WHERE user = 'shop' AND info > ''"
        )
    return database.admin("SELECT pid FROM pg_stat_activity WHERE usename = 'shop' AND state = 'active'")


def warm_up(url):
    with Lock(url, "job", TTL) as lock:
        return lock


@pytest.mark.timing
def test_timed_out_statement_is_cancelled_and_its_connection_is_kept(database):
    lock = warm_up(database.url)
    sessions = database.sessions()
    with stall(database):
        for call in (lambda: lock.acquire(blocking=False), lock.locked):
            with pytest.raises(NodesUnavailable):
                call()
            with timing_check():
                assert not active_sessions(database)
    with timing_check():
        assert set(sessions) & set(database.sessions())
    assert lock.acquire(blocking_timeout=20)
    lock.release()


@pytest.mark.timing
@only_postgresql
def test_timed_out_statement_is_cancelled_behind_pgbouncer(database):
    with PgBouncer(database) as pooler:
        lock = warm_up(pooler.url)
        with stall(database):
            with pytest.raises(NodesUnavailable):
                lock.acquire(blocking=False)
            with timing_check():
                assert not active_sessions(database)
        with lock:
            assert lock.owned()


@pytest.mark.timing
def test_statement_is_cancelled_when_its_task_is_cancelled(database):
    async def cancel():
        task = asyncio.ensure_future(redbolt.asyncio.sql.Lock(database.url, "job", TTL).acquire())
        await asyncio.to_thread(eventually, lambda: active_sessions(database), 10)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()

    warm_up(database.url)
    with stall(database):
        asyncio.run(cancel())
        with timing_check():
            assert not active_sessions(database)


def test_statement_is_cancelled_when_its_thread_is_interrupted(database):
    def interrupt():
        eventually(lambda: active_sessions(database), 10)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    warm_up(database.url)
    with stall(database), ThreadPoolExecutor(1) as pool:
        pool.submit(interrupt)
        with pytest.raises(KeyboardInterrupt):
            Lock(database.url, "job").locked()
        eventually(lambda: not active_sessions(database), 10)


@only_postgresql
def test_statement_is_cancelled_when_its_process_exits(database):
    program = (
        "import sys, threading, redbolt.sql\n"
        "threading.Thread(target=redbolt.sql.Lock(sys.argv[1], 'job').locked, daemon=True).start()\n"
        "sys.stdin.read()"
    )
    warm_up(database.url)
    with stall(database):
        with forked.Popen([sys.executable, "-c", program, database.url], stdin=subprocess.PIPE):
            eventually(lambda: database.admin("SELECT 1 FROM pg_locks WHERE NOT granted"), 30)
        eventually(lambda: not active_sessions(database), 10)


def test_release_on_a_blocked_table_raises_release_unconfirmed(database):
    lock = Lock(database.url, "job", TTL)
    assert lock.acquire()
    with stall(database), pytest.raises(ReleaseUnconfirmed):
        lock.release()
    eventually(lambda: not Lock(database.url, "job").locked(), 20)


@pytest.mark.gate
@only_postgresql
@pytest.mark.parametrize("can_stop", [True, False])
def test_connections_stay_bounded_if_cancel_requests_are_lost(database, monkeypatch, can_stop):
    def skip_cancel_request(self, until_ns):
        self.receive(0)

    monkeypatch.setattr(Connection, "end_statement", skip_cancel_request)
    if not can_stop:
        monkeypatch.setattr(Connection, "stop", lambda *_: None)

    row = warm_up(database.url)._session_backend
    row.reply_timeout_ns = 0
    with stall(database):
        for _ in range(4):
            with pytest.raises(Exception, match=r"in time|earlier statements"):
                row.state(now_ns() + 500_000_000)
        eventually(lambda: len(active_sessions(database)) <= (1 if can_stop else 2), 10)
    assert not Lock(database.url, "job").locked()


@pytest.mark.timing
@pytest.mark.parametrize("call", ["acquire", "release"])
def test_call_succeeds_if_an_idle_connection_was_silently_dropped(database, proxy, clock, call):
    lock = Lock(proxy.url, "job", blocking=False)
    assert lock.acquire()
    if call == "acquire":
        lock.release()

    for link in list(proxy._links):  # break only the existing connections
        link.drops_replies = True
    clock(1)
    with timing_check(LockError):
        assert getattr(lock, call)() is not False
    assert Lock(database.url, "job").locked() == (call == "acquire")
    with suppress(LockError):
        lock.release()


@pytest.mark.timing
@only_postgresql
def test_slow_statement_after_an_idle_period_keeps_its_connection(database, proxy, clock):
    lock = Lock(proxy.url, "job")
    assert not lock.locked()
    sessions = database.sessions()
    clock(1)
    with ThreadPoolExecutor(1) as pool, timing_check(LockError):
        with stall(database):
            asked = pool.submit(lock.locked)
            eventually(
                lambda: (proxy.connections, proxy.open_connections) == (2, 1),
                10,
                "a second connection was opened and one was closed",
            )
        assert asked.result() is False
        assert database.sessions() == sessions
