"""A fork and the exit wait while a background thread builds an SSL context, but not for the network."""

import os
import socket
import subprocess
import sys
import threading

import pytest
import redis

from redbolt._base import halt_threads
from redbolt._redis.clients import tls_setup
from redbolt._redis.clients.dialer import Dialer
from redbolt._redis.clients.pinned import PinnedConnection
from tests.support.clients import eventually

pytestmark = pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")

PROGRAM = """
import os, socket, ssl, sys, threading, time, redbolt
url, engine, ending, seconds = sys.argv[1:]
building, create = threading.Event(), ssl.create_default_context

def create_slowly(*arguments, **options):
    os.write(1, b"(")
    building.set()
    time.sleep(float(seconds))
    os.write(1, b")")
    return create(*arguments, **options)

def is_connected(descriptor):
    try:
        with socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as sock:
            return url.endswith(f":{sock.getpeername()[1:2][0]}")
    except (OSError, IndexError):
        return False

lock = redbolt.Lock(url, "name", engine=engine, node_timeout=0.01)
ssl.create_default_context = create_slowly
try:
    lock.locked()
except redbolt.NodesUnavailable:
    building.wait()
if ending == "fork":
    if os.fork():
        ssl.create_default_context = create  # the parent's threads go on
        os.wait()
    elif url.startswith("rediss:") and float(seconds) < 1:
        os.write(1, b"inherited" * any(map(is_connected, range(3, 64))))
    os._exit(0)
"""


@pytest.fixture
def silent_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


def marks_of(url, engine, ending, seconds):
    """Return "(" for each context that the program has begun, and ")" for each that it has built.

    "inherited" follows if a forked child has kept a connection of the pure engine.
    """
    command = [sys.executable, "-W", "ignore", "-c", PROGRAM, url, engine, ending, str(seconds)]
    # At exit, Python ends the native lookup thread with pthread_exit, which leaves its stack poisoned. ASan
    # would then report its own call of sigaltstack.
    environment = {**os.environ, "ASAN_OPTIONS": f"{os.environ.get('ASAN_OPTIONS', '')}:use_sigaltstack=0"}
    return subprocess.check_output(command, env=environment, text=True, timeout=60)


@pytest.mark.heavy
@pytest.mark.parametrize("ending", ["fork", "exit"])
def test_fork_and_exit_wait_for_the_context_of_a_sentinels_connection(silent_port, engine_kind, ending):
    assert marks_of(f"sentinels://127.0.0.1:{silent_port}/main", engine_kind, ending, 0.15) == "()"


@pytest.mark.heavy
@pytest.mark.parametrize("ending", ["fork", "exit"])
def test_fork_and_exit_wait_for_the_context_of_the_pure_engine(silent_port, ending):
    assert marks_of(f"rediss://127.0.0.1:{silent_port}", "pure", ending, 0.15) == "()"


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["fork", "exit"])
def test_context_that_hangs_is_not_waited_for(silent_port, ending):
    assert marks_of(f"rediss://127.0.0.1:{silent_port}", "pure", ending, 600) == "("


def test_fork_does_not_wait_for_a_handshake(monkeypatch, background):
    with socket.create_server(("127.0.0.1", 0)) as server:
        host, port = server.getsockname()
        connection = tls_setup.with_guarded_setup(
            redis.SSLConnection(host=host, port=port, socket_timeout=60)
        )
        connecting = background.submit(connection._connect)
        with server.accept()[0] as peer:
            assert peer.recv(1)
            monkeypatch.setattr(tls_setup, "sleep_briefly", (slept := threading.Event()).set)
            if not (child := os.fork()):
                os._exit(0)
            os.waitpid(child, 0)
            assert not slept.is_set()
        eventually(connecting.done)


def test_connect_that_waits_for_one_fork_goes_before_the_next(silent_port, monkeypatch, background):
    steps = []
    sleepers = set()

    def create_context(**options):
        steps.append("context")
        raise OSError  # so that redis-py closes the socket

    def next_fork():
        tls_setup.pause_tls_setup()
        steps.append("fork")

    def sleep_briefly():
        sleepers.add(threading.get_ident())
        halt_threads.sleep_briefly()

    monkeypatch.setattr(tls_setup, "sleep_briefly", sleep_briefly)
    monkeypatch.setattr("ssl.create_default_context", create_context)
    monkeypatch.setattr(tls_setup, "_TIMEOUT_S", 60)
    monkeypatch.setattr(tls_setup, "_pausers", set())
    connection = tls_setup.with_guarded_setup(redis.SSLConnection(host="127.0.0.1", port=silent_port))
    tls_setup.pause_tls_setup()
    try:
        connecting = background.submit(connection._connect)
        eventually(lambda: tls_setup._waiters)
        forking = background.submit(next_fork)
        eventually(lambda: forking.done() or len(sleepers) == 2)  # it has overtaken, or waits too
    finally:
        tls_setup._pausers.clear()  # the first fork ends

    eventually(lambda: connecting.done() and forking.done())
    assert steps == ["context", "fork"]


@pytest.mark.parametrize("connection_class", [PinnedConnection])
def test_own_connection_classes_build_their_contexts_under_the_guard(
    silent_port, monkeypatch, connection_class
):
    def create_context(**options):
        raise OSError(len(tls_setup._builders))

    monkeypatch.setattr("ssl.create_default_context", create_context)
    connection = Dialer(connection_class, (("host", "127.0.0.1"), ("port", silent_port)), "TLS").make()
    with pytest.raises(OSError, match="1"):
        connection._connect()
