"""The row of ``redbolt run``, which has only a fence and ``--max-hold``."""

import subprocess
import sys

import pytest

from tests.support.clients import raw

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forced_engine")]


def run(server, script, *options):
    command = ["run", "--node", server.url, *options, "job", "--", sys.executable, "-c", script]
    return subprocess.run([sys.executable, "-m", "redbolt", *command], capture_output=True, text=True)


def test_command_gets_the_latest_fence(valkey):
    done = run(valkey, "import os; print(os.environ['REDBOLT_FENCE'])")
    [counter] = raw(valkey, "KEYS", "*fence*")
    assert int(done.stdout) == int(raw(valkey, "GET", counter))


def test_command_that_hangs_is_ended_at_max_hold(valkey):
    done = run(valkey, "import signal; signal.pause()", "--max-hold", "2s")
    assert done.returncode == 70
    assert "--max-hold has elapsed" in done.stderr
