"""A leader whose work hangs behaves as docs/jobs.md describes."""

import subprocess
import sys

import pytest

import redbolt
from tests.support.clients import SLACK, eventually, raw

pytestmark = pytest.mark.slow
TIMEOUT = 20 * SLACK
FAULTHANDLER_PROGRAM = """
import faulthandler, sys, threading, redbolt

with redbolt.leader(sys.argv[1], "worker", timeout=2, renew=True) as me:
    while me.wait():
        faulthandler.dump_traceback_later(0.1, exit=True)
        threading.Event().wait()
"""


def test_a_hung_leader_leads_again_after_max_hold(valkey):
    changes = []
    with redbolt.leader(valkey.url, "worker", changes.append, timeout=1, renew=True, max_hold=1):
        eventually(lambda: changes.count(True) >= 2, TIMEOUT)

    assert changes[:2] == [True, False]


def test_faulthandler_timeout_kills_a_hung_leader_and_its_lock_expires(valkey):
    hung = subprocess.run(
        [sys.executable, "-c", FAULTHANDLER_PROGRAM, valkey.url], capture_output=True, timeout=TIMEOUT
    )

    assert hung.stderr.startswith(b"Timeout")
    eventually(lambda: not raw(valkey, "EXISTS", "worker"), TIMEOUT)
