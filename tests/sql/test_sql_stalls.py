"""No statement outlives its caller in the server, and a dropped connection fails no call."""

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
from redbolt._sql.postgresql.connection import Connection
from redbolt.sql import Lock
from tests.support.clients import eventually
from tests.support.databases import PgBouncer
from tests.support.timing_checks import timing_check

LEASE = 10  # the database then has a second for an answer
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


def running(database):
    """The sessions of locks that are executing a statement."""
    if database.kind == "mysql":
        return database.admin(
            "SELECT id FROM information_schema.processlist WHERE user = 'shop' AND info > ''"
        )
    return database.admin("SELECT pid FROM pg_stat_activity WHERE usename = 'shop' AND state = 'active'")


def used(url):
    with Lock(url, "job", LEASE) as lock:
        return lock


@pytest.mark.timing
def test_a_statement_ends_with_its_caller_and_its_connection_is_kept(database):
    lock = used(database.url)
    sessions = database.sessions()
    with stall(database):
        for call in (lambda: lock.acquire(blocking=False), lock.locked):
            with pytest.raises(NodesUnavailable):
                call()
            with timing_check():
                assert not running(database)
    with timing_check():
        assert set(sessions) & set(database.sessions())
    assert lock.acquire(blocking_timeout=20)
    lock.release()


@pytest.mark.timing
@only_postgresql
def test_it_also_ends_behind_pgbouncer(database):
    with PgBouncer(database) as pooler:
        lock = used(pooler.url)
        with stall(database):
            with pytest.raises(NodesUnavailable):
                lock.acquire(blocking=False)
            with timing_check():
                assert not running(database)
        with lock:
            assert lock.owned()


@pytest.mark.timing
def test_it_also_ends_when_its_task_is_cancelled(database):
    async def cancel():
        task = asyncio.ensure_future(redbolt.asyncio.sql.Lock(database.url, "job", LEASE).acquire())
        await asyncio.to_thread(eventually, lambda: running(database), 10)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()

    used(database.url)
    with stall(database):
        asyncio.run(cancel())
        with timing_check():
            assert not running(database)


def test_it_also_ends_when_its_thread_is_interrupted(database):
    def interrupt():
        eventually(lambda: running(database), 10)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    used(database.url)
    with stall(database), ThreadPoolExecutor(1) as pool:
        pool.submit(interrupt)
        with pytest.raises(KeyboardInterrupt):
            Lock(database.url, "job").locked()
        eventually(lambda: not running(database), 10)


@only_postgresql
def test_it_also_ends_when_its_process_does(database):
    program = (
        "import sys, threading, redbolt.sql\n"
        "threading.Thread(target=redbolt.sql.Lock(sys.argv[1], 'job').locked, daemon=True).start()\n"
        "sys.stdin.read()"
    )
    used(database.url)
    with stall(database):
        with subprocess.Popen([sys.executable, "-c", program, database.url], stdin=subprocess.PIPE):
            eventually(lambda: database.admin("SELECT 1 FROM pg_locks WHERE NOT granted"), 30)
        eventually(lambda: not running(database), 10)


def test_a_release_in_a_stall_is_not_taken_for_done(database):
    lock = Lock(database.url, "job", LEASE)
    assert lock.acquire()
    with stall(database), pytest.raises(ReleaseUnconfirmed):
        lock.release()
    eventually(lambda: not Lock(database.url, "job").locked(), 20)


@pytest.mark.gate
@only_postgresql
@pytest.mark.parametrize("obeys", [True, False])
def test_connections_stay_few_if_no_request_to_cancel_arrives(database, monkeypatch, obeys):
    def give_up(self, until_ns):
        self.receive(0)

    monkeypatch.setattr(Connection, "end_statement", give_up)
    if not obeys:
        monkeypatch.setattr(Connection, "stop", lambda *_: None)

    row = used(database.url)._session_backend
    row.reply_timeout_ns = 0
    with stall(database):
        for _ in range(4):
            with pytest.raises(Exception, match=r"in time|earlier statements"):
                row.state(now_ns() + 500_000_000)
        eventually(lambda: len(running(database)) <= (1 if obeys else 2), 10)
    assert not Lock(database.url, "job").locked()


@pytest.mark.timing
@pytest.mark.parametrize("call", ["acquire", "release"])
def test_a_connection_that_was_forgotten_while_idle_fails_no_call(database, proxy, clock, call):
    lock = Lock(proxy.url, "job", blocking=False)
    assert lock.acquire()
    if call == "acquire":
        lock.release()

    for link in list(proxy._links):  # new connections work
        link.drops_replies = True
    clock(1)
    with timing_check(LockError):
        assert getattr(lock, call)() is not False
    assert Lock(database.url, "job").locked() == (call == "acquire")
    with suppress(LockError):
        lock.release()


@pytest.mark.timing
@only_postgresql
def test_a_slow_statement_on_an_idle_connection_is_waited_for(database, proxy, clock):
    lock = Lock(proxy.url, "job")
    assert not lock.locked()
    sessions = database.sessions()
    clock(1)
    with ThreadPoolExecutor(1) as pool, timing_check(LockError):
        with stall(database):
            asked = pool.submit(lock.locked)
            eventually(lambda: (proxy.connections, proxy.open_connections) == (2, 1), 10, "it has looked")
        assert asked.result() is False
        assert database.sessions() == sessions
