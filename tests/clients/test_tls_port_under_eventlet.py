"""The short first handshake, which detects a port without TLS, under eventlet."""

import subprocess
import sys

import pytest

from tests.support.processes import needs_epoll
from tests.support.programs.greenlets import PATCHES

PROGRAM = """
import gc, sys, warnings
import redis
from redbolt._clients.tls_port import with_plaintext_detection

warnings.resetwarnings()
connection = with_plaintext_detection(redis.SSLConnection(host=sys.argv[1], port=int(sys.argv[2])))
try:
    connection.connect()
except redis.ConnectionError as error:
    print(error)
eventlet.sleep(0)
gc.collect()
"""


@needs_epoll
@pytest.mark.slow
def test_first_handshake_that_times_out_leaves_no_open_socket(valkey):
    command = [sys.executable, "-c", PATCHES["eventlet"] + PROGRAM, valkey.host, str(valkey.port)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert "this port has no TLS" in done.stdout
    assert done.stderr == ""
