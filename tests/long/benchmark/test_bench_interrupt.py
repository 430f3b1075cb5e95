"""Ctrl-C stops a benchmark and all its helper processes quietly."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.long.benchmark.helpers import FEW_WORKERS, ROOT, WITHOUT_PEERS
from tests.support.clients import SLACK, eventually

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]
needs_valgrind = pytest.mark.skipif(not shutil.which("valgrind"), reason="needs valgrind")

AS_IN_A_TERMINAL = """
import runpy, signal
signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits SIG_IGN
runpy.run_module("bench", run_name="__main__")
"""


def proc_file(pid, name):
    """Read a file about a process. The text is empty if the process has ended."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/{name}").read_text()
    return ""


def descendants(pid):
    for child in proc_file(pid, f"task/{pid}/children").split():
        yield child
        yield from descendants(child)


def has_set_up_sigint(pid):
    """Return whether Python has started in the process. Before that, SIGINT would kill it silently."""
    lines = proc_file(pid, "status").splitlines()
    masks = [int(line.split()[1], 16) for line in lines if line.startswith(("SigCgt", "SigIgn"))]
    return any(mask & 1 << (signal.SIGINT - 1) for mask in masks)


@pytest.mark.parametrize(
    ("options", "helper", "count"),
    [
        pytest.param("overview", "bench.harness.delay", 1, id="proxy"),
        pytest.param("overview --rows sales", "forkserver", 1, id="fork-server"),
        pytest.param("overview --rows sales", "forkserver", 3, id="workers"),
        pytest.param("workers --rows gunicorn", "--preload", 1, id="gunicorn"),
        pytest.param(
            "instructions --rows ^server:.hot", "contenders", 3, id="contenders", marks=needs_valgrind
        ),
    ],
)
def test_ctrl_c_exits_with_130_and_leaves_no_traceback_or_process(options, helper, count):
    command = [sys.executable, "-c", WITHOUT_PEERS + FEW_WORKERS + AS_IN_A_TERMINAL, *options.split()]

    def helpers_have_started():
        helpers = [pid for pid in descendants(bench.pid) if helper in proc_file(pid, "cmdline")]
        return sum(map(has_set_up_sigint, helpers)) >= count

    with subprocess.Popen(
        command, cwd=ROOT, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as bench:
        try:
            eventually(helpers_have_started, 120, "the helpers have started")
            started = list(descendants(bench.pid))
            os.killpg(bench.pid, signal.SIGINT)
            _, errors = bench.communicate(timeout=60 * SLACK)
        finally:
            if bench.returncode is None:
                os.killpg(bench.pid, signal.SIGKILL)

    assert "Traceback" not in errors
    assert "KeyboardInterrupt" not in errors
    assert bench.returncode == 130
    eventually(lambda: not any(proc_file(pid, "cmdline") for pid in started), what="all helpers have ended")
