"""When connections are scarce, a process shares its working connection and closes spare connections."""

import asyncio
import threading
from contextlib import ExitStack, closing, contextmanager

import pytest

import redbolt
import redbolt.asyncio.sql
from redbolt import NodesUnavailable, SetupError
from redbolt._locks.sessions.backend import Unavailable
from redbolt._locks.sql.address import Address
from redbolt._locks.sql.row import RowGrant
from redbolt.sql import Lock
from tests.locks.sql.idle_time import stay_idle
from tests.support.clients import eventually
from tests.support.databases import PgBouncer
from tests.support.event_loops import eventually_async, run

pytestmark = [pytest.mark.optional, pytest.mark.gate]
on_postgresql = pytest.mark.parametrize("database", ["postgresql"], indirect=True)
TTL = 600


@pytest.fixture(autouse=True)
def _close():
    yield
    redbolt.close()


@pytest.fixture
def pooler(database):
    """PgBouncer in its default mode, where a client keeps its server connection."""
    with PgBouncer(database, mode="session") as pooler:
        yield pooler
        redbolt.close()


@contextmanager
def hanging_logins(database):
    """Make new logins hang, as if the server's listen backlog were full."""
    connect, may_end = Address.connect, threading.Event()
    hanging = []

    def hang(address):
        hanging.append(address)
        may_end.wait(60)
        raise Unavailable("timeout expired")

    Address.connect = hang
    try:
        yield hanging, lambda: setattr(Address, "connect", connect)
    finally:
        Address.connect = connect
        may_end.set()


@contextmanager
def replaced_password(database):
    change = "ALTER USER shop " + ("IDENTIFIED BY" if database.kind == "mysql" else "PASSWORD")
    database.admin(f"{change} 'another'")
    try:
        yield
    finally:
        database.admin(f"{change} 'secret'")


@contextmanager
def occupy_connections(pooler, count):
    """Take some of the server connections of a pool."""
    with ExitStack() as others:
        for _ in range(count):
            others.enter_context(closing(pooler.connect(autocommit=True))).execute("SELECT 1")
        yield


def renew(lock, clock):
    clock(TTL / 3 + 1)
    eventually(lambda: lock.left() > TTL * 0.9, 20, "the lease is renewed")


def end_session(database, session):
    database.admin("KILL %s" if database.kind == "mysql" else "SELECT pg_terminate_backend(%s)", session)
    eventually(lambda: session not in database.sessions(), 20)


@pytest.mark.parametrize("fault", [hanging_logins, replaced_password])
def test_renewal_uses_the_call_connection_if_logins_fail(database, clock, fault):
    with Lock(database.url, "job", TTL) as lock, fault(database):
        renew(lock, clock)
        renew(lock, clock)


@pytest.mark.parametrize("fault", [hanging_logins, replaced_password])
def test_release_uses_the_renewal_connection_if_logins_fail(database, clock, fault):
    lock = Lock(database.url, "job", TTL)
    assert lock.acquire()
    [call_session] = database.sessions()
    renew(lock, clock)
    end_session(database, call_session)

    with fault(database):
        lock.release()
    assert database.admin("SELECT length(token) FROM redbolt_locks") == [(0,)]


def test_changed_password_raises_setup_error_after_the_last_connection_closes(database, clock):
    with Lock(database.url, "job", TTL) as lock, replaced_password(database):
        renew(lock, clock)
        database.end_sessions()
        eventually(lambda: not database.sessions(), 20)
        with pytest.raises(SetupError, match="password"):
            lock.locked()


@on_postgresql
def test_a_lease_is_renewed_while_a_pooler_has_no_further_server_connection(pooler, clock):
    with occupy_connections(pooler, 3), Lock(pooler.url, "job", TTL) as lock:
        renew(lock, clock)
        renew(lock, clock)


def test_a_login_that_hangs_does_not_hold_up_later_calls(database):
    lock = Lock(database.url, "job")
    with hanging_logins(database) as (hanging, let_new_logins_pass):
        with pytest.raises(NodesUnavailable):
            lock.locked()
        assert 1 <= len(hanging) <= 2
        let_new_logins_pass()
        assert not lock.locked()


def test_error_shows_the_last_connection_refusal_instead_of_the_timeout(database, monkeypatch):
    refusals, may_end = ["the plan has no room"], threading.Event()

    def refuse_and_then_hang(address):
        if not refusals:
            may_end.wait(60)
        raise Unavailable(refusals.pop() if refusals else "timeout expired")

    monkeypatch.setattr(Address, "connect", refuse_and_then_hang)
    try:
        with pytest.raises(NodesUnavailable, match="the plan has no room"):
            Lock(database.url, "job", 10).locked()
    finally:
        may_end.set()


def test_process_keeps_only_one_connection_after_a_refused_connection(database, proxy, clock):
    with Lock(proxy.url, "job", 30) as lock:
        proxy.refuse()
        clock(11)
        eventually(lambda: lock.left() > 25, 20, "the lease is renewed")
        proxy.accept()
        clock(11)
        eventually(lambda: proxy.connections == 2 and lock.left() > 25, 20, "a new connection renews it")
        eventually(lambda: proxy.open_connections == 1, 8, "one connection is closed")


@on_postgresql
def test_idle_connection_to_pgbouncer_is_closed_after_three_seconds(pooler, clock):
    with Lock(pooler.url, "job") as lock:
        pass
    stay_idle(lock, clock, 3.3)
    eventually(lambda: not lock._session_backend.database._caller_connection.is_connected, 20)


@on_postgresql
def test_holder_occupies_only_one_pooler_connection(pooler, clock):
    with occupy_connections(pooler, 2), Lock(pooler.url, "job", TTL) as lock:
        renew(lock, clock)
        with Lock(f"{pooler.url}?application_name=other", "other", TTL, blocking_timeout=10):
            renew(lock, clock)


def test_jobs_that_wait_to_record_their_runs_hold_up_no_other_release(database, monkeypatch):
    remove, waiting, has_recovered = RowGrant.remove, set(), threading.Event()

    def remove_unless_recorded(grant, *arguments):
        if grant.record is not None and not has_recovered.is_set():
            waiting.add(grant)
            raise Unavailable("no reply in time")
        return remove(grant, *arguments)

    async def job():
        runs.append(None)

    async def main():
        jobs = [redbolt.once(database.url, f"job {at}", every="1h", timeout=TTL)(job) for at in range(5)]
        async with redbolt.asyncio.sql.Lock(database.url, "order"):
            running = asyncio.gather(*(run_job() for run_job in jobs))
            try:
                await eventually_async(lambda: len(waiting) == len(jobs))
            except BaseException:
                has_recovered.set()
                raise
        assert not running.done()

        has_recovered.set()
        await running
        await asyncio.gather(*(run_job() for run_job in jobs))

    runs = []
    monkeypatch.setattr(RowGrant, "remove", remove_unless_recorded)
    run(main)
    assert len(runs) == 5
