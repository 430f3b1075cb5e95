"""Helper threads open the connections of a custom connection class. If connecting is slow, fails or overlaps
with a fork, no lock exceeds its timeouts, and no socket or thread leaks.
"""

from __future__ import annotations

import functools
import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
import redis
import redis.connection

import redbolt
from redbolt import Lock, Node, NodesUnavailable, RedLock, SetupError
from redbolt._redis.pure.client_connector import ClientConnector
from redbolt.errors import is_setup_fault
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import (
    _NO_SETINFO,
    SLACK,
    UserDefinedConnection,
    duplicate_socket,
    eventually,
    fd_count,
    open_sockets,
    raw,
)
from tests.support.processes import no_asan
from tests.support.requests import InBackground, by_command
from tests.support.resp import OK, error, push, reply
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv, Step, hang_up
from tests.support.timing_checks import timing_check

TOLERANCE = 0.15 * SLACK


class ConnectGate:
    """Blocks connections before they connect, until the test sets ``open``."""

    def __init__(self) -> None:
        self.open = threading.Event()
        self.waiting = 0
        self.passed = 0
        self._lock = threading.Lock()

    def wait(self) -> None:
        with self._lock:
            self.waiting += 1
        assert self.open.wait(30)
        with self._lock:
            self.waiting -= 1
            self.passed += 1


class Gated(redis.connection.Connection):
    def __init__(self, gate: ConnectGate, **settings: Any) -> None:
        self.gate = gate
        super().__init__(**settings)

    def connect(self) -> None:
        self.gate.wait()
        super().connect()


@pytest.fixture
def gate() -> Iterator[ConnectGate]:
    """A closed gate. It is opened after the test, so that no thread is left."""
    gate = ConnectGate()
    yield gate
    gate.open.set()


def client_with(node: Any, connection_class: type, **settings: Any) -> redis.Redis:
    settings = {"host": node.host, "port": node.port, **settings}
    return redis.Redis(connection_pool=redis.ConnectionPool(connection_class=connection_class, **settings))


def connect_thread_count() -> int:
    return sum(thread.name == "redbolt-dialer" for thread in threading.enumerate())


# ---- slow connects ----


@pytest.mark.timing
def test_a_slow_connect_never_blocks_a_lock_longer_than_its_node_timeout(
    valkey: LocalNode, gate: ConnectGate
) -> None:
    lock = Lock(client_with(valkey, Gated, gate=gate), "name", node_timeout=0.2)
    started = time.monotonic()
    with pytest.raises(NodesUnavailable, match="no connection within 200 ms"):
        lock.acquire(blocking=False)
    with timing_check():
        assert time.monotonic() - started < 0.2 + TOLERANCE
    started = time.monotonic()
    with pytest.raises(NodesUnavailable, match="left out until it answers again"):
        lock.acquire(blocking=False)  # the node is known to be unresponsive
    with timing_check():
        assert time.monotonic() - started < TOLERANCE
        assert gate.waiting == 1


@pytest.mark.timing
def test_slow_connect_to_one_node_does_not_delay_the_others(valkeys: LocalNodes, gate: ConnectGate) -> None:
    nodes = [valkeys[0].url, valkeys[1].url, client_with(valkeys[2], Gated, gate=gate)]
    lock = RedLock(nodes, "name", node_timeout=5, timeout=20)
    for _ in range(5):
        started = time.monotonic()
        with lock:
            with timing_check():
                assert time.monotonic() - started < TOLERANCE
    with timing_check():
        assert gate.waiting == 1


def try_acquire(lock: Lock) -> bool:
    try:
        return lock.acquire(blocking=False)
    except NodesUnavailable:
        return False


@pytest.mark.timing
def test_blocking_acquire_waits_for_a_slow_connect(valkey: LocalNode, gate: ConnectGate) -> None:
    lock = Lock(client_with(valkey, Gated, gate=gate), "name", node_timeout=0.1)
    waiting = InBackground(lambda: lock.acquire(blocking_timeout=10))
    eventually(lambda: gate.waiting == 1)
    begun = time.monotonic()
    eventually(lambda: time.monotonic() > begun + 0.3)  # so that several attempts find the gate closed
    gate.open.set()
    assert waiting.result()
    with timing_check():
        assert gate.passed == 1


@pytest.mark.timing
def test_a_connect_that_takes_seconds_is_not_abandoned(
    valkey: LocalNode, gate: ConnectGate, clock: Any
) -> None:
    """A custom connect has its own timeouts, so it may outlast the limit for unresponsive connections."""
    lock = Lock(client_with(valkey, Gated, gate=gate, protocol=2, **_NO_SETINFO), "name", node_timeout=0.1)
    with pytest.raises(NodesUnavailable):
        lock.acquire(blocking=False)
    eventually(lambda: gate.waiting == 1)
    for _ in range(4):
        clock(2)
        assert not try_acquire(lock)
    gate.open.set()
    assert eventually(lambda: try_acquire(lock))
    lock.release()
    with timing_check():
        assert gate.passed == 1


@pytest.mark.timing
def test_connect_that_finishes_after_close_is_discarded(valkey: LocalNode, gate: ConnectGate) -> None:
    before = fd_count()
    lock = Lock(client_with(valkey, Gated, gate=gate, client_name="Gated"), "name", node_timeout=0.05)
    with pytest.raises(NodesUnavailable):
        lock.acquire(blocking=False)
    eventually(lambda: gate.waiting == 1)
    redbolt.close()
    gate.open.set()
    eventually(lambda: gate.passed == 1 and fd_count() <= before and connect_thread_count() == 0)
    with timing_check():
        assert b"name=Gated" not in raw(valkey, "CLIENT", "LIST")


def test_at_most_four_threads_connect_to_a_node_at_once(valkey: LocalNode, gate: ConnectGate) -> None:
    client = client_with(valkey, Gated, gate=gate)
    locks = [Lock(client, f"name {i}", node_timeout=5, timeout=20, thread_local=False) for i in range(12)]
    engine = locks[0]._lock_engine
    waiting = [InBackground(lock.acquire) for lock in locks]
    # A thread that began after the gate had opened would reuse another thread's connection.
    eventually(lambda: len(engine._pool.conn_sets) == 12 and gate.waiting == 4)
    assert connect_thread_count() == 4
    gate.open.set()
    assert all(call.result() for call in waiting)
    for lock in locks:
        lock.release()
    assert gate.passed == 12


def test_connects_to_a_hung_primary_do_not_delay_those_to_its_successor(valkeys, gate):
    old, new = [(server.host, server.port) for server in list(valkeys)[:2]]

    class HangsAtOldPrimary(redis.connection.Connection):
        def connect(self):
            if (self.host, self.port) == old:
                gate.wait()
            super().connect()

    node = Node.from_client(client_with(valkeys[0], HangsAtOldPrimary))
    connector = ClientConnector(node, node.dialer, lambda: None)
    hung = [connector.begin(old) for _ in range(12)]
    eventually(lambda: gate.waiting == 4)
    later = [connector.begin(new) for _ in range(12)]
    eventually(lambda: all(connect.socket is not None for connect in later))
    eventually(lambda: len(connector.workers) == 4)
    assert gate.waiting == 4

    for connect in hung + later:
        connect.drop()
    gate.open.set()
    eventually(lambda: not connector.workers)
    assert gate.passed == 4


def test_a_queued_connect_is_not_started_once_it_is_cancelled(valkey: LocalNode, gate: ConnectGate) -> None:
    node = Node.from_client(client_with(valkey, Gated, gate=gate))
    assert node.dialer is not None
    connector = ClientConnector(node, node.dialer, lambda: None)
    connects = [connector.begin() for _ in range(6)]
    eventually(lambda: gate.waiting == 4)
    for connect in connects[2:]:
        connect.drop()
    gate.open.set()
    eventually(lambda: not connector.workers)
    assert gate.passed == 4
    assert [connect.socket is not None for connect in connects[:2]] == [True, True]
    assert [connect.connection for connect in connects[2:]] == [None] * 4
    for connect in connects[:2]:
        connect.drop()


def test_client_socket_timeouts_are_capped_at_ten_seconds(valkey: LocalNode) -> None:
    """Timeouts of the client that are missing, or longer than 10 seconds, are set to 10 seconds."""
    with ScriptedNode(answer=lambda argv: None) as silent:
        client = client_with(
            silent, redis.connection.Connection, credential_provider=Provider(), socket_timeout=None
        )
        node = Node.from_client(client)
        assert node.dialer is not None
        seen: list[Any] = []

        class RecordingConnection(redis.connection.Connection):
            def connect(self) -> None:
                seen.append((self.socket_timeout, self.socket_connect_timeout))
                raise redis.TimeoutError("seen")

        for timeouts in ((None, None), (3600, 3600), (2, 1)):
            settings = dict(zip(("socket_timeout", "socket_connect_timeout"), timeouts, strict=True))
            with pytest.raises(NodesUnavailable, match="seen"):
                Lock(client_with(silent, RecordingConnection, **settings), "name").acquire(blocking=False)
    assert seen == [(10, 10), (10, 10), (2, 1)]


class Provider(redis.CredentialProvider):
    def get_credentials(self) -> tuple[str]:
        return ("password",)


# ---- failures ----


class Failing(redis.connection.Connection):
    def __init__(self, problem: BaseException, where: str, **settings: Any) -> None:
        self.problem, self.where = problem, where
        if where == "init":
            raise problem
        super().__init__(**settings)

    def connect(self) -> None:
        if self.where == "before":
            raise self.problem
        super().connect()
        raise self.problem


class OwnError(redis.RedisError):
    pass


CONNECT_ERRORS: list[tuple[BaseException, str]] = [
    (RuntimeError("sesame"), "RuntimeError was raised by Failing while connecting"),
    (OwnError("sesame"), "OwnError was raised by Failing while connecting"),
    (SystemExit("sesame"), "SystemExit was raised by Failing"),
    (KeyboardInterrupt("sesame"), "KeyboardInterrupt was raised by Failing"),
    (MemoryError(), "MemoryError was raised by Failing"),
    (BaseException("sesame"), "BaseException was raised by Failing"),
    (OSError(111, "Connection refused"), "ConnectionRefusedError: .*refused"),
    (socket.gaierror(-2, "Name or service not known"), "gaierror: .*not known"),
    (TimeoutError("timed out"), "TimeoutError: timed out"),
    (redis.ConnectionError("p@ssword is wrong"), r"ConnectionError: \*\*\* is wrong"),
    (redis.ResponseError("x" * 1000 + "\n"), "ResponseError: x{180}"),
]


@pytest.mark.parametrize("where", ["init", "before", "after"])
@pytest.mark.parametrize(("problem", "text"), CONNECT_ERRORS, ids=lambda value: type(value).__name__)
def test_any_connect_exception_is_reported_without_leaking_secrets(
    valkey: LocalNode, problem: BaseException, text: str, where: str
) -> None:
    client = client_with(
        valkey, Failing, problem=problem, where=where, username="default", password="p@ssword"
    )
    lock = Lock(client, "name")
    with pytest.raises(NodesUnavailable, match=text) as caught:
        lock.acquire(blocking=False)
    assert "sesame" not in str(caught.value)
    assert "p@ssword" not in str(caught.value)
    assert len(str(caught.value)) < 400
    eventually(lambda: connect_thread_count() == 0)


IS_SETUP_FAULT = {
    "AuthenticationError: x": True,
    "AuthenticationWrongNumberOfArgsError: x": True,
    "AuthorizationError: x": True,
    "NoPermissionError: x": True,
    "DataError: x": True,
    "ConnectionError: Error 1. [SSL: CERTIFICATE_VERIFY_FAILED] certificate verify failed": True,
    "ConnectionError: Error 1. [SSL: WRONG_VERSION_NUMBER] wrong version number": True,
    "ConnectionError: [SSL: TLSV13_ALERT_CERTIFICATE_REQUIRED] alert": True,
    "left out until it answers again: AuthenticationError: x": True,
    "ConnectionError: [SSL: UNEXPECTED_EOF_WHILE_READING] EOF occurred": False,
    "ConnectionError: Error 111 connecting to x:1. Connection refused.": False,
    "TimeoutError: Timeout connecting to server": False,
    "MyAuthenticationErrors: x": False,
}


@pytest.mark.parametrize("cause", IS_SETUP_FAULT)
def test_is_setup_fault_distinguishes_configuration_errors_from_transient_errors(cause: str) -> None:
    assert is_setup_fault(cause) is IS_SETUP_FAULT[cause]


class SocketlessConnection:
    """A connection class that does not derive from redis-py's and has no socket."""

    def __init__(self, **settings: Any) -> None:
        self._sock = None

    def connect(self) -> None:
        pass

    def disconnect(self) -> None:
        raise RuntimeError("sesame")


def test_connection_class_without_a_socket_raises_setup_error(valkey: LocalNode) -> None:
    with pytest.raises(SetupError, match="SocketlessConnection has no socket that a lock can use"):
        Lock(client_with(valkey, SocketlessConnection), "name").acquire()


class OverreadingConnection(redis.connection.Connection):
    """Leaves a part of the server's replies in its own buffer."""

    _sock: Any

    def connect(self) -> None:
        super().connect()
        self.send_command("PING")
        self.send_command("PING")
        eventually(lambda: b"PONG" in self._sock.recv(100, socket.MSG_PEEK))
        eventually(lambda: self._sock.recv(100, socket.MSG_PEEK).count(b"PONG") == 2)
        self.read_response()


def test_connection_with_unread_buffered_data_is_rejected(valkey: LocalNode) -> None:
    with pytest.raises(NodesUnavailable, match="OverreadingConnection left unread data on the socket"):
        Lock(client_with(valkey, OverreadingConnection), "name").acquire(blocking=False)


# ---- behaviour of the server ----


def default_reply(argv: Argv) -> bytes | Step | None:
    if argv[0] == b"HELLO":
        return reply({"server": "redis", "proto": 3})
    return by_command(
        SET=push("invalidate", ["x"]) + OK, EVAL=b":1\r\n", DELIFEQ=b":1\r\n", CLIENT=OK, PING=OK
    )(argv)


def test_push_messages_between_replies_are_ignored() -> None:
    with ScriptedNode(answer=default_reply) as server:
        lock = Lock(client_with(server, UserDefinedConnection, protocol=3), "name")
        with lock:
            server.peers[0].send(push("message", "channel", "text"))
        with lock:
            assert len(server.peers) == 1


@pytest.mark.parametrize("settings", [{"protocol": 3}, {}], ids=["RESP3", "not said"])
@pytest.mark.parametrize("missing", [error("ERR unknown command 'HELLO'"), hang_up()], ids=["error", "end"])
def test_custom_connection_falls_back_if_the_server_lacks_hello(
    missing: bytes | Step, settings: dict[str, int]
) -> None:
    def answer(argv: Argv) -> bytes | Step | None:
        return missing if argv[0] == b"HELLO" else default_reply(argv)

    with ScriptedNode(answer=answer) as server:
        lock = Lock(client_with(server, UserDefinedConnection, **settings), "name")
        assert lock.acquire(blocking=False)
        hello_count = len(server.received("HELLO"))
        assert hello_count <= 1  # older redis-py versions send HELLO only if ``protocol`` is given
        lock.release()
        lock._lock_engine.close()
        assert lock.acquire(blocking=False)
        assert len(server.received("HELLO")) == hello_count
        lock.release()


@pytest.mark.timing
def test_a_paused_server_stays_unavailable_until_it_answers_a_ping(valkey: LocalNode) -> None:
    """The kernel accepts connections for a paused server and the handshake is empty, so only a PING can show
    that the server responds.
    """
    lock = Lock(
        client_with(valkey, UserDefinedConnection, protocol=2, **_NO_SETINFO),
        "name",
        node_timeout=0.2,
        timeout=5,
    )
    with lock:
        pass
    valkey.pause()
    try:
        with pytest.raises(NodesUnavailable):
            lock.acquire(blocking=False)
        lock._lock_engine.close()
        with timing_check():
            for _ in range(3):
                with pytest.raises(NodesUnavailable, match="left out"):
                    lock.acquire(blocking=False)
    finally:
        valkey.resume()
    assert eventually(lambda: try_acquire(lock))
    lock.release()


def test_custom_connection_is_replaced_after_client_kill(valkey: LocalNode) -> None:
    lock = Lock(client_with(valkey, UserDefinedConnection), "name")
    for _ in range(3):
        with lock:
            pass
        raw(valkey, "CLIENT", "KILL", "TYPE", "normal")
    assert lock.acquire(blocking_timeout=5)
    lock.release()


# ---- connection objects ----


def test_a_custom_connection_is_disconnected_only_on_close(valkey: LocalNode) -> None:
    ended: list[int] = []

    class Tunnelled(redis.connection.Connection):
        """Simulates a connection class whose `disconnect` also closes a tunnel."""

        def disconnect(self, *args: Any, **kwargs: Any) -> None:
            super().disconnect(*args, **kwargs)
            ended.append(1)

    lock = Lock(client_with(valkey, Tunnelled), "name")
    for _ in range(5):
        with lock:
            assert not ended
    redbolt.close()
    eventually(lambda: ended)


def test_garbage_collected_connect_closes_its_socket(valkey: LocalNode) -> None:
    before = fd_count()
    node = Node.from_client(client_with(valkey, UserDefinedConnection))
    assert node.dialer is not None
    connector = ClientConnector(node, node.dialer, lambda: None)
    connects = [connector.begin()]
    eventually(lambda: connects[0].done)
    assert fd_count() == before + 1
    connects.clear()
    eventually(lambda: fd_count() <= before)


def test_failure_to_start_a_connect_thread_is_reported_and_recoverable(
    valkey: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    lock = Lock(client_with(valkey, UserDefinedConnection), "name")
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", start)
        with pytest.raises(NodesUnavailable, match="can't start new thread"):
            lock.acquire(blocking=False)
    assert eventually(lambda: try_acquire(lock))
    lock.release()


# ---- forks ----


def run_in_child(body: Any) -> bool:
    """Run ``body`` in a forked child, and return whether its result was true."""
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            code = 0 if body() else 1
        finally:
            os._exit(code)
    return os.waitpid(pid, 0)[1] == 0


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")
def test_a_child_has_none_of_its_parents_connections(valkey: LocalNode) -> None:
    lock = Lock(client_with(valkey, UserDefinedConnection), "name", timeout=20)
    before = socket_inodes()
    with lock:
        held = socket_inodes() - before
        assert held
        assert run_in_child(lambda: not held & socket_inodes() and not lock.held)
        assert lock.owned()
    assert run_in_child(lambda: try_acquire(lock) and lock.held)


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")
def test_fork_during_a_connect_closes_the_socket_in_the_child(valkey: LocalNode) -> None:
    """The child must close the socket although the connect thread that owns it does not survive the fork."""
    with ScriptedNode(answer=by_command(SET=OK, HELLO=None, AUTH=None)) as silent:
        lock = Lock(
            client_with(silent, UserDefinedConnection, password="x", socket_timeout=1),
            "name",
            node_timeout=0.1,
        )
        before = socket_inodes()
        with pytest.raises(NodesUnavailable):
            lock.acquire(blocking=False)
        eventually(lambda: silent.received("HELLO") or silent.received("AUTH"))
        connecting = socket_inodes() - before
        assert run_in_child(lambda: not fds_connected_to(silent, connecting & socket_inodes()))
        eventually(lambda: connect_thread_count() == 0)


def fds_connected_to(server: ScriptedNode, inodes: set[int]) -> set[int]:
    """Return the file descriptors of the sockets in ``inodes`` that are connected to the server."""
    found = set()
    for fd in (fd for fd, inode in open_sockets().items() if inode in inodes):
        with suppress(OSError), duplicate_socket(fd) as duplicate:
            if duplicate.getpeername()[1] == server.port:
                found.add(fd)
    return found


def socket_inodes() -> set[int]:
    """The inodes of the sockets that this process has open."""
    return set(open_sockets().values())


@pytest.mark.timing
@pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")
@no_asan
def test_forked_child_connects_while_the_parents_connect_threads_are_busy(
    valkey: LocalNode, gate: ConnectGate
) -> None:
    """The parent has four connects in progress, which is the maximum per node."""
    client = client_with(valkey, Gated, gate=gate)
    locks = [Lock(client, f"name {i}", node_timeout=0.05) for i in range(4)]
    engine = locks[0]._lock_engine
    for call in [InBackground(functools.partial(try_acquire, lock)) for lock in locks]:
        assert call.result() is False
    eventually(lambda: gate.waiting)

    def child() -> bool:
        gate.open.set()
        lock = Lock(client, "child", node_timeout=5)
        return lock._lock_engine is engine and lock.acquire(blocking=False)

    assert run_in_child(child)
