"""How a session waits between its attempts to reach a server that is down."""

import socket
import subprocess
import sys

import pytest

from redbolt import zookeeper
from tests.support.clients import SLACK
from tests.support.processes import needs_epoll

TIMEOUT = 30 * SLACK

# The first backoff lasts an hour, so this program ends only if other greenlets run meanwhile.
LATE_PATCH_PROGRAM = """
import os, sys, threading, time
import redbolt.zookeeper
from redbolt._locks.zookeeper import connection
from tests.support.programs.greenlets import PATCHES

exec(PATCHES[sys.argv[2]])
connection._RETRY_POLICY.update(delay=3600, max_delay=3600)
refused = threading.Event()
create_connection = connection._Handler.create_connection

def report_refusal(*arguments, **options):
    try:
        return create_connection(*arguments, **options)
    except OSError:
        refused.set()
        raise

connection._Handler.create_connection = report_refusal
try:
    redbolt.zookeeper.Lock(sys.argv[1], "chair").acquire(blocking_timeout=0.1)
except redbolt.NodesUnavailable:
    refused.wait()
    for _ in range(10):
        time.sleep(0.001)
    print("other greenlets run", flush=True)
os._exit(0)
"""


@pytest.fixture
def refusing_url():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"zk://127.0.0.1:{reserved.getsockname()[1]}"
        zookeeper.close()


@pytest.mark.slow
@pytest.mark.gate
@pytest.mark.parametrize("library", ["gevent", pytest.param("eventlet", marks=needs_epoll)])
def test_outage_blocks_no_other_greenlet_after_a_late_patch(refusing_url, library, pytestconfig):
    command = [sys.executable, "-c", LATE_PATCH_PROGRAM, refusing_url, library]
    program = subprocess.run(
        command, cwd=pytestconfig.rootpath, capture_output=True, text=True, timeout=TIMEOUT
    )
    assert program.stdout == "other greenlets run\n", program.stderr
