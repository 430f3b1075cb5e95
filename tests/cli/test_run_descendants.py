"""`redbolt run` signals exactly the descendants of its command, and holds the lock until they exit."""

import os
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.support.clients import SLACK, eventually, raw

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has child subreapers"),
]
TIMEOUT = 20 * SLACK
# This service echoes its input, reports signals, and exits when its connection closes, so no test has to
# signal it by pid.
SERVICE = """
import os, signal, sys
line = int(sys.argv[1])
for number in signal.SIGTERM, signal.SIGINT:
    signal.signal(number, lambda *_: os.write(line, b"!"))
while data := os.read(line, 1):
    os.write(line, data)
"""
# Runs `python -m redbolt`, such that the thread which reports the command's exit ends only when it is joined.
LATE_THREAD = """
import runpy, sys, threading
from redbolt._cli.run import _Command

def wait_and_linger(command, wait=_Command._wait):
    thread = threading.current_thread()
    is_joined = threading.Event()

    def join(*timeout):
        is_joined.set()
        threading.Thread.join(thread, *timeout)

    thread.join = join
    wait(command)
    is_joined.wait()

_Command._wait = wait_and_linger
del sys.argv[1:4]
runpy.run_module("redbolt", run_name="__main__")
"""
SCRIPTS = {
    "nested shells": """sh -c '"$@"; :' sh "$@"; :""",
    "timeout": 'timeout 1h "$@"; :',
    "double fork": '(setsid "$@" &); sleep 60',
}


@pytest.fixture
def start(valkey):
    """Start a script that gets the service as "$@". Returns the process and a connection to the service."""
    with ExitStack() as stack:

        def start(script, wrapper=(), **options):
            connection, child_end = socket.socketpair()
            command = [*wrapper, sys.executable, "-m", "redbolt", "run", "job", "--node", valkey.url]
            command += ["--ttl", f"{2 * SLACK}s", "sh", "-c", script, "sh"]
            command += [sys.executable, "-c", SERVICE, str(child_end.fileno())]
            with child_end:
                run = subprocess.Popen(
                    command, pass_fds=[child_end.fileno()], start_new_session=True, **options
                )
            stack.enter_context(run)
            stack.callback(run.kill)
            stack.enter_context(connection).settimeout(TIMEOUT)
            assert is_responding(connection)
            return run, connection

        yield start


def is_responding(connection):
    connection.sendall(b"?")
    return connection.recv(1) == b"?"


@pytest.mark.parametrize("kind", SCRIPTS)
def test_lock_is_held_until_all_descendants_have_exited(start, valkey, kind):
    run, connection = start(SCRIPTS[kind])
    run.terminate()
    assert connection.recv(1) == b"!"
    raw(valkey, "PEXPIRE", "job", int(1500 * SLACK))
    eventually(lambda: raw(valkey, "PTTL", "job") > 1500 * SLACK)  # still renewed
    connection.shutdown(socket.SHUT_WR)
    assert run.wait(TIMEOUT) == 143
    assert raw(valkey, "EXISTS", "job") == 0


@pytest.mark.parametrize("kind", ["timeout", "double fork"])
def test_lost_lock_kills_all_descendants(start, valkey, kind):
    run, connection = start(SCRIPTS[kind])
    raw(valkey, "SET", "job", "somebody else")
    assert run.wait(TIMEOUT) == 70
    with connection.makefile("rb") as rest:
        assert rest.read().startswith(b"!")


def test_killing_run_kills_all_descendants(start):
    run, connection = start(SCRIPTS["double fork"])
    run.kill()
    assert connection.recv(1) == b""


def test_ctrl_c_reaches_a_descendant_in_another_session(start):
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal):
        attach = ["sh", "-c", f'exec "$@" <>{os.ttyname(terminal)}', "sh"]
        _, connection = start(SCRIPTS["double fork"], attach)
        keys.write(b"\x03")
        assert connection.recv(1) == b"!"


@pytest.mark.gate(whole=True)
@pytest.mark.parametrize("wrapper", [(), (sys.executable, "-c", LATE_THREAD)], ids=["plain", "late thread"])
def test_a_daemon_outlives_a_command_that_exits_by_itself(start, wrapper):
    run, connection = start('setsid "$@" &', wrapper)
    assert run.wait(TIMEOUT) == 0
    assert is_responding(connection)


def test_a_child_that_the_command_did_not_start_is_left_alone(start):
    """A script that starts a logger and then calls `exec redbolt run` leaves it with such an
    unrelated child.
    """
    wrapper = ["bash", "-c", '"${@: -4}" & exec "$@"', "bash"]
    run, connection = start("echo begun; exec sleep 60", wrapper, stdout=subprocess.PIPE)
    assert run.stdout.readline() == b"begun\n"
    run.terminate()
    assert run.wait(TIMEOUT) == 143
    assert is_responding(connection)


# The command's parent is the guard. The script kills it when its input is closed.
KILL_GUARD = "read go; kill -9 $PPID; exec sleep 60"


@pytest.mark.gate
def test_killed_guard_leaves_no_daemon_running(start, valkey):
    run, connection = start(f'(setsid "$@" &); {KILL_GUARD}', stdin=subprocess.PIPE)
    run.stdin.close()
    assert run.wait(TIMEOUT) == 137
    assert raw(valkey, "EXISTS", "job") == 0
    connection.setblocking(False)  # the daemon must be gone already
    assert connection.recv(1) == b""


@pytest.mark.parametrize("unrelated", ['"${@: -4}"', '("${@: -4}"; :)'], ids=["child", "grandchild"])
def test_killed_guard_spares_a_process_that_the_command_did_not_start(start, unrelated):
    wrapper = ["bash", "-c", f'{unrelated} & exec "$@"', "bash"]
    run, connection = start(KILL_GUARD, wrapper, stdin=subprocess.PIPE)
    run.stdin.close()
    assert run.wait(TIMEOUT) == 137
    assert is_responding(connection)
