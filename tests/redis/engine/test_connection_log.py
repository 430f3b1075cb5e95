"""At DEBUG, each opened and each discarded connection is logged, with the server and the reason."""

from __future__ import annotations

import logging
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

import redbolt
from redbolt.local import LocalNode
from tests.support.clients import HasAddress, eventually, raw
from tests.support.proxy import FaultProxy
from tests.support.scripted_node import ScriptedNode

Make = Callable[..., Any]
CLOSED_BY_SERVER = "the server closed the connection"
UNUSED = "it is no longer needed"


@pytest.fixture
def debug(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    caplog.set_level(logging.DEBUG, "redbolt")
    return caplog


def records(log: pytest.LogCaptureFixture) -> list[logging.LogRecord]:
    return [record for record in log.records if " a connection to " in record.getMessage()]


def lines(log: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in records(log)]


def opened(server: LocalNode) -> str:
    return f"opened a connection to {server.host}:{server.port}"


def discarded(server: HasAddress, reason: str) -> str:
    return f"discarded a connection to {server.host}:{server.port}: {reason}"


def cycle(lock: Any) -> None:
    assert lock.acquire()
    lock.release()


def disconnect(server: LocalNode) -> None:
    assert raw(server, "CLIENT", "KILL", "TYPE", "normal")


def has_log_thread() -> bool:
    return any(thread.name == "redbolt-log" for thread in threading.enumerate())


def test_connection_is_logged_once_when_opened_and_once_when_closed(
    make: Make, valkey: LocalNode, debug: pytest.LogCaptureFixture
) -> None:
    lock = make(valkey.url)
    assert lock.acquire()
    eventually(lambda: lines(debug) == [opened(valkey)])
    lock.release()
    cycle(lock)

    redbolt.close()
    eventually(lambda: lines(debug) == [opened(valkey), discarded(valkey, UNUSED)])
    assert {(record.name, record.levelno) for record in debug.records} == {("redbolt", logging.DEBUG)}


def test_lost_connection_is_logged_with_its_error(
    make: Make, valkey: LocalNode, debug: pytest.LogCaptureFixture
) -> None:
    lock = make(valkey.url)
    cycle(lock)
    disconnect(valkey)
    cycle(lock)
    eventually(
        lambda: lines(debug)[:3] == [opened(valkey), discarded(valkey, CLOSED_BY_SERVER), opened(valkey)]
    )


def test_connection_to_a_demoted_primary_is_logged_with_that_reason(
    make: Make, proxy: FaultProxy, debug: pytest.LogCaptureFixture
) -> None:
    lock = make(proxy.url, timeout=10)
    assert lock.acquire()
    proxy.replace_reply("READONLY You can't write against a read only replica.")
    lock.extend(10)
    eventually(lambda: discarded(proxy, "the server's address or role may have changed") in lines(debug))


def test_host_name_is_logged_with_its_address(
    make: Make, valkey: LocalNode, debug: pytest.LogCaptureFixture
) -> None:
    cycle(make(f"redis://localhost:{valkey.port}"))
    expected = f"opened a connection to localhost:{valkey.port} ({valkey.host}:{valkey.port})"
    eventually(lambda: lines(debug) == [expected])


def test_background_connections_are_logged_while_the_caller_does_nothing(
    make: Make, valkey: LocalNode, debug: pytest.LogCaptureFixture, clock: Callable[[float], None]
) -> None:
    lock = make(valkey.url, timeout=60, renew=True)
    assert lock.acquire()
    clock(25)  # the first renewal is due
    eventually(lambda: lines(debug).count(opened(valkey)) >= 2)
    disconnect(valkey)
    clock(25)  # the next renewal finds its connection closed
    eventually(lambda: any(line.startswith(discarded(valkey, "")) for line in lines(debug)))


def test_level_may_be_set_after_the_first_connection(
    make: Make, valkey: LocalNode, caplog: pytest.LogCaptureFixture
) -> None:
    lock = make(valkey.url)
    cycle(lock)
    cycle(lock)
    assert not has_log_thread()

    caplog.set_level(logging.DEBUG, "redbolt")
    disconnect(valkey)
    cycle(lock)
    reconnected = time.time()
    cycle(lock)
    eventually(lambda: lines(caplog)[:2] == [discarded(valkey, CLOSED_BY_SERVER), opened(valkey)])
    assert records(caplog)[0].created <= reconnected


def test_password_that_the_server_echoes_is_masked(make: Make, debug: pytest.LogCaptureFixture) -> None:
    with ScriptedNode(answer=lambda argv: b"-WRONGPASS %b is wrong\r\n" % argv[-1]) as node:
        with pytest.raises(redbolt.SetupError):
            make(f"redis://:hunter2@{node.host}:{node.port}").acquire()
        eventually(lambda: any(line.endswith(": WRONGPASS *** is wrong") for line in lines(debug)))
        redbolt.close()
    assert "hunter2" not in debug.text
    assert not any("hunter2" in repr(record.args) for record in debug.records)


def test_handler_may_wait_for_the_lock_whose_connection_it_logs(
    make: Make, valkey: LocalNode, engine_kind: str, debug: pytest.LogCaptureFixture
) -> None:
    is_held = threading.Event()
    acquired = []

    class Locking(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if not acquired and is_held.wait(5):
                with redbolt.Lock(valkey.url, lock.name, engine=engine_kind):
                    acquired.append(record.getMessage())

    lock = make(valkey.url)
    logging.getLogger("redbolt").addHandler(handler := Locking())
    try:
        assert lock.acquire()
        is_held.set()
        lock.release()
        eventually(lambda: acquired == [opened(valkey)])
    finally:
        logging.getLogger("redbolt").removeHandler(handler)


PROGRAM = """
import logging, os, sys, threading
import redbolt

logging.basicConfig(stream=sys.stdout, format="%(processName)s %(message)s")
logging.getLogger("redbolt").setLevel(logging.DEBUG)
lock = redbolt.Lock(sys.argv[1], "name", engine=sys.argv[2])
with lock:
    pass
"""
FORK = """
if os.fork():
    os.wait()
else:
    logging.root.handlers[0].setFormatter(logging.Formatter("child %(message)s"))
    with lock:
        pass
"""


def run(program: str, server: LocalNode, engine_kind: str) -> list[str]:
    command = [sys.executable, "-c", program, server.url, engine_kind]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return sorted(done.stdout.splitlines())


@pytest.mark.slow
def test_forked_child_logs_only_its_own_connections_before_it_exits(
    valkey: LocalNode, engine_kind: str
) -> None:
    expected = [f"MainProcess {opened(valkey)}", f"child {opened(valkey)}"]
    assert run(PROGRAM + FORK, valkey, engine_kind) == expected


@pytest.mark.slow
@pytest.mark.parametrize("patches_threads", [True, False])
def test_handler_may_switch_greenlets(valkey: LocalNode, patches_threads: bool) -> None:
    patch = f"from gevent import monkey, sleep; monkey.patch_all(thread={patches_threads})\n"
    switch = "import logging; logging.getLogger('redbolt').addFilter(lambda record: sleep(0.001) or True)\n"
    expected = [f"MainProcess {discarded(valkey, UNUSED)}", f"MainProcess {opened(valkey)}"]
    assert run(patch + switch + PROGRAM + "redbolt.close()", valkey, "pure") == expected


FORK_WITH_THREADS = """
import redis
from concurrent.futures import ThreadPoolExecutor
from tests.support.clients import eventually

def use(lock):
    barrier.wait()
    return lock.locked()

if os.fork():
    os.wait()
else:
    barrier, server = threading.Barrier(6), redis.Redis.from_url(sys.argv[1], client_name="child")
    inherited = {each["id"] for each in server.client_list()}
    with ThreadPoolExecutor(6) as pool:
        assert not any(pool.map(use, [lock] * 6))
    redbolt.close()
    eventually(lambda: inherited >= {each["id"] for each in server.client_list()})
"""


@pytest.mark.slow
@pytest.mark.gate
def test_threads_of_a_forked_child_set_up_one_engine(valkey: LocalNode, engine_kind: str) -> None:
    """A second one would keep its connections and renewals after `redbolt.close`."""
    assert run(PROGRAM + FORK_WITH_THREADS, valkey, engine_kind)


FORK_WITH_OVERTAKING_THREAD = """
import redis
from concurrent.futures import ThreadPoolExecutor
from tests.support.clients import eventually

def handshake_after_another_thread(*args):
    redbolt.Node.handshake = handshake
    with ThreadPoolExecutor(1) as pool:
        answers.append(pool.submit(lock.locked).result(30))
    return handshake(*args)

if os.fork():
    os.wait()
else:
    server = redis.Redis.from_url(sys.argv[1])
    inherited = {each["id"] for each in server.client_list()}
    answers, handshake = [], redbolt.Node.handshake
    redbolt.Node.handshake = handshake_after_another_thread  # the set-up calls it
    answers.append(lock.locked())
    assert answers == [False, False]
    redbolt.close()
    eventually(lambda: inherited >= {each["id"] for each in server.client_list()})
"""


@pytest.mark.slow
@pytest.mark.gate
def test_thread_that_is_overtaken_in_the_set_up_after_a_fork_leaves_no_connection(valkey: LocalNode) -> None:
    """The pure engine has no such set-up: a fork hook resets it."""
    assert run(PROGRAM + FORK_WITH_OVERTAKING_THREAD, valkey, "native")
