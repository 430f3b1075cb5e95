"""TLS, SASL, client settings, and unresponsive or unreachable servers."""

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from kazoo.client import KazooClient

import redbolt
from redbolt import LockLost, NodesUnavailable, SetupError, zookeeper
from redbolt._locks.zookeeper.connection import _Handler
from tests.support.clients import eventually
from tests.support.proxy import FaultProxy
from tests.support.timing_checks import timing_check
from tests.support.tls import Certificate, TlsProxy

pytestmark = [pytest.mark.peers, pytest.mark.slow]

EVENTLET_PROGRAM = """
import eventlet
eventlet.monkey_patch()
import sys
import redbolt.zookeeper

def sell(number):
    with redbolt.zookeeper.Lock(sys.argv[1], f"order:{number}", blocking_timeout=20):
        eventlet.sleep(0.01)

list(eventlet.GreenPool(10).imap(sell, range(30)))
"""


@pytest.fixture
def server(zookeepers):
    yield SimpleNamespace(host="127.0.0.1", port=int(zookeepers.url.rpartition(":")[2]))
    zookeeper.close()


def test_tls_checks_the_certificate_and_its_name(server, tmp_path):
    with TlsProxy(server, Certificate(tmp_path, valid_for="DNS:localhost")) as front:
        client = KazooClient(f"localhost:{front.port}/tls", 3, use_ssl=True, ca=front.ca)
        with redbolt.connect(f"zks://localhost:{front.port}/tls?ca={front.ca}").lock("job"):
            same = redbolt.connect(client).lock("job")
            assert (same.locked(), same.timeout) == (True, 3)
        for url in f"zks://localhost:{front.port}", f"zks://127.0.0.1:{front.port}?ca={front.ca}":
            with pytest.raises(NodesUnavailable, match="certificate"):
                zookeeper.Lock(url, "job").acquire(blocking_timeout=3)
            zookeeper.close()


def test_reply_that_is_already_decrypted_is_read_without_waiting():
    sock = SimpleNamespace(pending=lambda: 16)
    assert _Handler().select([sock], [], [], 60) == ([sock], [], [])


def test_concurrent_greenlets_of_eventlet_keep_their_connection(zookeepers):
    command = [sys.executable, "-c", EVENTLET_PROGRAM, zookeepers.url]
    program = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert "Connection time-out" not in program.stderr
    assert program.returncode == 0, program.stderr


def test_sasl_lock_requires_the_right_credentials(server):
    address = f"{server.host}:{server.port}/sasl"
    client = KazooClient(
        address, sasl_options={"mechanism": "DIGEST-MD5", "username": "shop", "password": "secret"}
    )
    with zookeeper.Lock(f"zk://shop:secret@{address}?sasl=DIGEST-MD5", "job"):
        assert zookeeper.Lock(client, "job").locked()
        for url in f"zk://{address}", f"zk://shop:wrong@{address}?sasl=DIGEST-MD5":
            with pytest.raises(SetupError, match="these credentials"):
                zookeeper.Lock(url, "job").acquire(blocking_timeout=10)


@pytest.mark.timing
def test_busy_holder_fails_over_from_an_unresponsive_server_and_keeps_its_lock(server):
    with FaultProxy((server.host, server.port)) as one, FaultProxy((server.host, server.port)) as two:
        servers = zookeeper.connect(f"zk://127.0.0.1:{one.port},127.0.0.1:{two.port}", timeout=600)
        with timing_check(LockLost), servers.lock("long") as lock, ThreadPoolExecutor(20) as pool:
            (one if lock._shared_session._server[-1] == one.port else two).hold()
            for _ in range(20):  # outlasts the session timeout that the server has granted
                pool.submit(lock.locked)  # keep sending requests, which suppress kazoo's own pings
                assert not lock.lost.wait(0.2)
        zookeeper.close()


@pytest.mark.gate
def test_hundreds_of_concurrent_acquires_all_fail_promptly_in_an_outage(server):
    with FaultProxy((server.host, server.port)) as proxy, ThreadPoolExecutor(350) as pool:
        lock = zookeeper.Lock(f"zk://127.0.0.1:{proxy.port}", "outage", blocking=False)
        proxy.hold()
        try:
            calls = [pool.submit(lock.acquire) for _ in range(350)]
            assert all(isinstance(call.exception(10), NodesUnavailable) for call in calls)
        finally:
            proxy.clear_faults()
        eventually(lambda: lock.acquire(True, 10))
        zookeeper.close()


@pytest.mark.timing
def test_locks_work_within_two_seconds_after_a_long_outage(server, monkeypatch):
    failures = []
    connect = _Handler.create_connection

    def backoff(seconds):
        if len(failures) >= 15:
            time.sleep(seconds)

    def recording_connect(*arguments, **options):
        try:
            return connect(*arguments, **options)
        except OSError as error:
            failures.append(error)
            raise

    monkeypatch.setattr(_Handler, "sleep_func", staticmethod(backoff))
    monkeypatch.setattr(_Handler, "create_connection", recording_connect)
    with FaultProxy((server.host, server.port)) as proxy:
        with zookeeper.Lock(f"zk://127.0.0.1:{proxy.port}", "back") as lock:
            proxy.refuse()
        proxy.reset_connections()
        eventually(lambda: len(failures) >= 15)  # the backoff has reached its maximum
        proxy.accept()
        with timing_check():
            assert lock.acquire(blocking_timeout=2)
        zookeeper.close()


def test_znode_created_by_a_delayed_request_is_removed(server, admin_client):
    url = f"zk://{server.host}:{server.port}/late"
    lock = zookeeper.Lock(url, "job", blocking_timeout=30)
    with lock:
        session = lock._shared_session
    folder, mark = "/late/redbolt/job", "f" * 32

    session.expect_late_node(folder, mark)
    late = admin_client.create(f"{folder}/{mark}__lock__", sequence=True, makepath=True)
    eventually(lambda: not admin_client.exists(late), 30, "the node is removed")


def test_a_session_survives_an_unexpected_error(server, monkeypatch, caplog):
    def fail_twice():
        calls.append(None)
        if len(calls) <= 2:
            raise RuntimeError("xids do not match")
        send_heartbeat()

    lock = zookeeper.Lock(f"zk://{server.host}:{server.port}/odd", "job", blocking_timeout=30)
    with lock:
        session = lock._shared_session
    calls, send_heartbeat = [], session._send_heartbeat
    monkeypatch.setattr(session, "_send_heartbeat", fail_twice)

    eventually(lambda: len(calls) > 2, 30, "the heartbeats go on")
    with lock:
        assert caplog.text.count("continues after an error") == 1
