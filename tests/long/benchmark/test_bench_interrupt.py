"""Ctrl-C and SIGTERM stop a benchmark and all its helper processes quietly."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.long.benchmark.helpers import FEW_WORKERS, ROOT, WITHOUT_PEERS
from tests.support.clients import SLACK, eventually

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]
needs_valgrind = pytest.mark.skipif(not shutil.which("valgrind"), reason="needs valgrind")

AS_IN_A_TERMINAL = """
import runpy, signal
signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits SIG_IGN
"""
BENCH = WITHOUT_PEERS + FEW_WORKERS + "runpy.run_module('bench', run_name='__main__')"
MANUAL = """
import pathlib, sys
from bench import manual
manual.FOLDER = pathlib.Path(sys.argv[1])
manual.run_and_exit(lambda: manual.measure("overview", trial=False))
"""
INSTALLER = """
from bench.harness import environments, interrupts
interrupts.run_and_exit(lambda: environments._run("sh", ["sh", "-c", "trap '' INT; sleep 60; true"]))
"""
SIGTERM_IN_A_TASK = """
import asyncio
from bench.harness.interrupts import run_and_exit
from bench.usage.callers import TaskCallers

async def call(number):
    signal.raise_signal(signal.SIGTERM)
    await asyncio.sleep(60)

with asyncio.Runner() as loop:
    try:
        run_and_exit(lambda: TaskCallers("row", call, 3, loop).run(60, 1))
    finally:
        assert not asyncio.all_tasks(loop.get_loop())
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


@contextmanager
def running(code, arguments, helper, count=1):
    """Run the code in a new process group, and wait for ``count`` processes with ``helper`` in their command.

    Yields the main process and the PIDs of its descendants.
    """
    command = [sys.executable, "-c", AS_IN_A_TERMINAL + code, *arguments]

    def helpers_have_started():
        helpers = [pid for pid in descendants(bench.pid) if helper in proc_file(pid, "cmdline")]
        return sum(map(has_set_up_sigint, helpers)) >= count

    with subprocess.Popen(
        command, cwd=ROOT, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as bench:
        try:
            eventually(helpers_have_started, 120, "the helpers have started")
            yield bench, list(descendants(bench.pid))
        finally:
            if bench.returncode is None:
                os.killpg(bench.pid, signal.SIGKILL)


def assert_stops_quietly(bench, helpers, status=130):
    _, errors = bench.communicate(timeout=60 * SLACK)

    assert [line for line in errors.splitlines() if not line.startswith("bench: ")] == []
    assert bench.returncode == status
    eventually(lambda: not any(proc_file(pid, "cmdline") for pid in helpers), what="all helpers have ended")


with_each_helper = pytest.mark.parametrize(
    ("options", "helper", "count"),
    [
        pytest.param("overview", "bench.harness.delay", 1, id="proxy"),
        pytest.param("overview --rows sales", "forkserver", 1, id="fork-server"),
        pytest.param("overview --rows sales", "forkserver", 3, id="workers"),
        pytest.param("switch --only fleet", "forkserver", 5, id="threaded-workers"),
        pytest.param("workers --rows gunicorn", "--preload", 1, id="gunicorn"),
        pytest.param("workers --rows gunicorn", "--preload", 5, id="gunicorn-workers"),
        pytest.param(
            "instructions --rows ^server:.hot", "contenders", 3, id="contenders", marks=needs_valgrind
        ),
    ],
)


@with_each_helper
def test_ctrl_c_exits_with_130_and_leaves_no_traceback_or_process(options, helper, count):
    with running(BENCH, options.split(), helper, count) as (bench, helpers):
        os.killpg(bench.pid, signal.SIGINT)

        assert_stops_quietly(bench, helpers)


@with_each_helper
@pytest.mark.parametrize(
    "senders", [[os.kill], [os.killpg], [os.kill, os.killpg]], ids=["process", "group", "both"]
)
def test_sigterm_exits_with_143_and_leaves_no_traceback_or_process(senders, options, helper, count):
    with running(BENCH, options.split(), helper, count) as (bench, helpers):
        for send in senders:
            send(bench.pid, signal.SIGTERM)

        assert_stops_quietly(bench, helpers, 143)


def test_sigterm_ends_all_tasks_of_a_slice_before_its_cleanup():
    with running(SIGTERM_IN_A_TASK, [], "", 0) as (bench, helpers):
        assert_stops_quietly(bench, helpers, 143)


def test_sigterm_stops_the_children_of_an_installer():
    with running(INSTALLER, [], "sleep", 2) as (bench, helpers):
        bench.terminate()

        assert_stops_quietly(bench, helpers, 143)


@pytest.mark.peers
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["SIGINT", "SIGTERM"])
def test_signal_to_bench_manual_alone_stops_its_running_benchmark(number, tmp_path):
    with running(MANUAL, [tmp_path], "bench.harness.delay") as (manual, helpers):
        manual.send_signal(number)

        assert_stops_quietly(manual, helpers, 128 + number)
    assert not (tmp_path / "overview.part").exists(), "the benchmark ran to its end"


@needs_valgrind
def test_valgrind_stays_in_the_process_group_that_a_terminal_signals():
    with running(BENCH, ["instructions", "--rows", "^(?!server:)"], "callgrind") as (bench, helpers):
        groups = {os.getpgid(int(pid)) for pid in helpers if "callgrind" in proc_file(pid, "cmdline")}
        os.killpg(bench.pid, signal.SIGINT)

        assert_stops_quietly(bench, helpers)
    assert groups == {bench.pid}
