"""`redbolt run` signals all descendants of its command and nobody else, and holds the lock while they end."""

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
LIMIT = 20 * SLACK
# It echoes, reports signals, and ends with its connection: no test has to signal it by pid.
SERVICE = """
import os, signal, sys
line = int(sys.argv[1])
for number in signal.SIGTERM, signal.SIGINT:
    signal.signal(number, lambda *_: os.write(line, b"!"))
while data := os.read(line, 1):
    os.write(line, data)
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

        def start(script, before=(), **options):
            line, theirs = socket.socketpair()
            command = [*before, sys.executable, "-m", "redbolt", "run", "job", "--node", valkey.url]
            command += ["--ttl", f"{2 * SLACK}s", "sh", "-c", script, "sh"]
            command += [sys.executable, "-c", SERVICE, str(theirs.fileno())]
            with theirs:
                run = subprocess.Popen(command, pass_fds=[theirs.fileno()], start_new_session=True, **options)
            stack.enter_context(run)
            stack.callback(run.kill)
            stack.enter_context(line).settimeout(LIMIT)
            assert answers(line)
            return run, line

        yield start


def answers(line):
    line.sendall(b"?")
    return line.recv(1) == b"?"


@pytest.mark.parametrize("kind", SCRIPTS)
def test_the_lock_is_held_until_all_have_ended(start, valkey, kind):
    run, line = start(SCRIPTS[kind])
    run.terminate()
    assert line.recv(1) == b"!"
    raw(valkey, "PEXPIRE", "job", int(1500 * SLACK))
    eventually(lambda: raw(valkey, "PTTL", "job") > 1500 * SLACK)  # still renewed
    line.shutdown(socket.SHUT_WR)
    assert run.wait(LIMIT) == 143
    assert raw(valkey, "EXISTS", "job") == 0


@pytest.mark.parametrize("kind", ["timeout", "double fork"])
def test_a_lost_lock_ends_all(start, valkey, kind):
    run, line = start(SCRIPTS[kind])
    raw(valkey, "SET", "job", "somebody else")
    assert run.wait(LIMIT) == 70
    with line.makefile("rb") as rest:
        assert rest.read().startswith(b"!")


def test_a_killed_run_ends_all(start):
    run, line = start(SCRIPTS["double fork"])
    run.kill()
    assert line.recv(1) == b""


def test_ctrl_c_reaches_another_session(start):
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal):
        attach = ["sh", "-c", f'exec "$@" <>{os.ttyname(terminal)}', "sh"]
        _, line = start(SCRIPTS["double fork"], attach)
        keys.write(b"\x03")
        assert line.recv(1) == b"!"


def test_a_daemon_outlives_a_command_that_exits_by_itself(start):
    run, line = start('setsid "$@" &')
    assert run.wait(LIMIT) == 0
    assert answers(line)


def test_a_child_that_the_command_did_not_start_is_left_alone(start):
    """Such as the logger of a script that ends with `exec redbolt run`."""
    before = ["bash", "-c", '"${@: -4}" & exec "$@"', "bash"]
    run, line = start("echo begun; exec sleep 60", before, stdout=subprocess.PIPE)
    assert run.stdout.readline() == b"begun\n"
    run.terminate()
    assert run.wait(LIMIT) == 143
    assert answers(line)
