"""Guarantees about forks, interrupts, exits and the GIL. A stall of the machine cannot fail these tests."""

import ctypes
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

import redbolt
from tests.support.clients import eventually, raw, watchdog_thread_ids
from tests.support.programs import finish
from tests.support.requests import by_command
from tests.support.resp import OK, PONG
from tests.support.scripted_node import ScriptedNode

pytestmark = pytest.mark.slow

WAIT_TIMEOUT = 60  # seconds to wait for an event, far less than the lease and the node timeout

PROLOGUE = """
import os, signal, sys
import redbolt
from redbolt._base.clock import set_offset_ns
from tests.support.clients import eventually

signal.signal(signal.SIGINT, signal.default_int_handler)
lock = redbolt.Lock(sys.argv[1], "name", 6000, renew=True, node_timeout=600, engine=sys.argv[2])

def make_a_renewal_due():
    set_offset_ns(2001 * 10**9)
"""

FORK_PROGRAM = """
assert lock.acquire()
renewal = lock.lease.renewal
if os.fork() == 0:
    sys.exit(lock.held)
assert os.wait()[1] == 0

assert not renewal.renewed
make_a_renewal_due()
eventually(lambda: renewal.renewed and lock.left() > 5000, 60)
assert lock.owned()
lock.release()
"""

INTERRUPT_PROGRAM = """
try:
    lock.acquire()
except KeyboardInterrupt:
    print("interrupted", lock.held)
"""

EXIT_PROGRAM = """
assert lock.acquire()
make_a_renewal_due()
input()
sys.exit(3)
"""


@contextmanager
def start_process(code, node, engine_kind):
    """Run the code in a process that has a renewed `lock` on the node."""
    command = [
        sys.executable,
        "-W",
        "ignore::DeprecationWarning",
        "-c",
        PROLOGUE + code,
        node.url,
        engine_kind,
    ]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.gate
def test_the_parent_renews_after_a_fork(engine_kind, valkey):
    with start_process(FORK_PROGRAM, valkey, engine_kind) as process:
        finish(process, 2 * WAIT_TIMEOUT)
    assert not raw(valkey, "EXISTS", "name")


@pytest.mark.gate
def test_an_interrupt_does_not_wait_for_the_server_and_undoes_the_attempt(engine_kind):
    with (
        ScriptedNode(answer=lambda argv: None) as node,
        start_process(INTERRUPT_PROGRAM, node, engine_kind) as process,
    ):
        (attempt,) = eventually(lambda: node.received("SET"), WAIT_TIMEOUT)
        process.send_signal(signal.SIGINT)

        assert finish(process, WAIT_TIMEOUT) == "interrupted False\n"
        undo = eventually(lambda: node.received("EVAL"), WAIT_TIMEOUT)[0]
        assert attempt.argv[2] in undo.argv


@pytest.mark.gate
def test_an_exit_waits_for_neither_the_lease_nor_a_renewal(engine_kind):
    with (
        ScriptedNode(answer=by_command(SET=OK, EVALSHA=None, PING=PONG)) as node,
        start_process(EXIT_PROGRAM, node, engine_kind) as process,
    ):
        eventually(lambda: node.received("EVALSHA"), WAIT_TIMEOUT)
        assert process.communicate("\n", WAIT_TIMEOUT) == ("", "")
        assert process.returncode == 3


def test_a_python_thread_renews_in_the_pure_engine(valkey, clock):
    lock = redbolt.Lock(valkey.url, "name", 6000, renew=True, node_timeout=600, engine="pure")
    with lock:
        clock(2001)
        eventually(lambda: lock.left() > 5000, WAIT_TIMEOUT)
        assert watchdog_thread_ids("pure")


@pytest.mark.gate
def test_holding_the_gil_for_a_lease_loses_the_lock_in_the_pure_engine(valkey):
    lock = redbolt.Lock(valkey.url, "name", 1, renew=True, node_timeout=600, engine="pure")
    assert lock.acquire(blocking_timeout=WAIT_TIMEOUT)

    ctypes.PyDLL(None).usleep(1_100_000)  # a call through PyDLL keeps the GIL
    assert not lock.held
    assert lock.lost.is_set()
    with pytest.raises(redbolt.LockLost):
        lock.release()
