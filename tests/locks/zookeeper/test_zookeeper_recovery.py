"""After a fault, a session soon works again."""

import asyncio
import socket
import threading
from types import SimpleNamespace

import pytest
from kazoo.protocol.serialization import SetData, Transaction

import redbolt
import redbolt.asyncio.zookeeper
from redbolt import NodesUnavailable, zookeeper
from redbolt._locks.sessions.backend import Unavailable
from redbolt._locks.zookeeper.session import Session
from tests.support.clients import eventually
from tests.support.event_loops import eventually_async, run
from tests.support.middlebox import Middlebox
from tests.support.zookeeper import ZooKeepers, require

pytestmark = [pytest.mark.peers, pytest.mark.gate]
SESSION_TIMEOUT = 60


def address_of(servers):
    return SimpleNamespace(host="127.0.0.1", port=int(servers.url.rpartition(":")[2]))


@pytest.fixture(scope="module")
def server():
    """A server that grants long sessions."""
    require()
    with ZooKeepers(longest_ms=SESSION_TIMEOUT * 1000) as servers:
        yield servers


@pytest.fixture
def middlebox(server):
    with Middlebox(address_of(server)) as middlebox:
        middlebox.url = f"zk://127.0.0.1:{middlebox.port}"
        yield middlebox
        zookeeper.close()


def test_timed_out_request_still_triggers_a_reconnect(middlebox, clock, monkeypatch):
    monkeypatch.setattr(Session, "_send_heartbeat", lambda _: None)
    lock = zookeeper.Lock(middlebox.url, "silent", SESSION_TIMEOUT, blocking=False)
    assert not lock.locked()
    middlebox.forget()
    with pytest.raises(NodesUnavailable):
        lock.acquire()

    clock(SESSION_TIMEOUT / 5)
    assert lock.acquire(blocking=True, blocking_timeout=5)
    lock.release()


def test_idle_process_reconnects_to_a_replacement_server_with_other_data(middlebox):
    lock = zookeeper.Lock(middlebox.url, "moved", SESSION_TIMEOUT, blocking_timeout=10)
    for _ in range(10):  # push the client's last zxid past the replacement server's
        with lock:
            pass

    with ZooKeepers() as other:
        middlebox.target = address_of(other)
        lock._shared_session._disconnect()
        with lock:
            assert zookeeper.Lock(other.url, "moved").locked()
        zookeeper.close()


def test_holder_reconnects_while_dns_is_down(middlebox, monkeypatch):
    look_up, is_down = socket.getaddrinfo, threading.Event()

    def resolve(host, *arguments, **options):
        if host == "zoo.invalid" and is_down.is_set():
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return look_up(middlebox.host if host == "zoo.invalid" else host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with zookeeper.Lock(f"zk://zoo.invalid:{middlebox.port}", "named", SESSION_TIMEOUT) as lock:
        is_down.set()
        lock._shared_session._disconnect()
        eventually(lambda: len(middlebox.accepted) == 2, 10, "the client reconnects")
        assert lock.owned()


def test_holder_keeps_its_connection_when_dns_changes(middlebox, monkeypatch):
    look_up, ports = socket.getaddrinfo, {}

    def resolve(host, port, *arguments, **options):
        return look_up(middlebox.host, ports.get(host, port), *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    url = f"zk://zoo.invalid:{middlebox.port}"
    with Middlebox(middlebox.target) as other, zookeeper.Lock(url, "held", SESSION_TIMEOUT) as lock:
        ports["zoo.invalid"] = other.port
        with zookeeper.Lock(url, "next", SESSION_TIMEOUT, blocking=False):
            assert lock.owned()
        assert (len(middlebox.accepted), len(other.accepted)) == (1, 0)


def test_one_failed_connect_does_not_fail_a_nonblocking_acquire(middlebox, monkeypatch):
    connect, errors = socket.create_connection, [ConnectionRefusedError()]

    def fail_once(*arguments, **options):
        if errors:
            raise errors.pop()
        return connect(*arguments, **options)

    monkeypatch.setattr(socket, "create_connection", fail_once)
    with zookeeper.Lock(middlebox.url, "retried", SESSION_TIMEOUT, blocking=False):
        assert not errors


def test_jobs_that_wait_to_record_their_runs_hold_up_no_other_release(middlebox, monkeypatch):
    ask, waiting, has_recovered = Session.execute, set(), threading.Event()

    def ask_unless_recorded(session, request, until_ns):
        write = request.operations[-1] if isinstance(request, Transaction) else None
        if isinstance(write, SetData) and not has_recovered.is_set():
            waiting.add(write.path)
            raise Unavailable("no reply in time")
        return ask(session, request, until_ns)

    async def job():
        runs.append(None)

    async def main():
        jobs = [
            redbolt.once(middlebox.url, f"job {at}", every="1h", timeout=SESSION_TIMEOUT)(job)
            for at in range(10)
        ]
        async with redbolt.asyncio.zookeeper.Lock(middlebox.url, "order", SESSION_TIMEOUT):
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
    monkeypatch.setattr(Session, "execute", ask_unless_recorded)
    run(main)
    assert len(runs) == 10
