"""A pytest plugin: ``--stalls`` stops each test process, its servers, or both, at random for up to 0.7 s.

A busy machine does the same occasionally, so every test in the CI checks must tolerate it. The report of a
failed test lists the stalls that hit it. A shell treats a stopped process as a suspended job, so use the
option with `make` or with ``--numprocesses``.
"""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
import tempfile
from collections.abc import Generator, Iterator
from functools import wraps
from pathlib import Path
from typing import IO

import pytest

from redbolt.local import LocalNode

_LOG = pytest.StashKey[IO[str]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--stalls",
        nargs="?",
        type=float,
        const=8.0,
        metavar="SECONDS",
        help="stop the test process and its servers at random, so many seconds apart on average (8)",
    )


@pytest.fixture(scope="session", autouse=True)
def _stalls(request: pytest.FixtureRequest) -> Iterator[None]:
    seconds = request.config.option.stalls
    if seconds is None:
        yield
        return
    if not os.path.isdir("/proc/self"):
        pytest.exit("--stalls finds the servers in /proc, which only Linux has")

    with tempfile.NamedTemporaryFile("r") as log, pytest.MonkeyPatch.context() as patch:
        pause = LocalNode.pause

        @wraps(pause)
        def pause_between_stalls(node: LocalNode) -> None:
            """Wait for the current stall to end, because its end would resume the paused server."""
            with open(log.name) as lock_file:
                fcntl.flock(lock_file, fcntl.LOCK_EX)
                pause(node)
                fcntl.flock(lock_file, fcntl.LOCK_UN)  # closing is not enough if a child inherits it

        patch.setattr(LocalNode, "pause", pause_between_stalls)
        request.config.stash[_LOG] = log
        program = Path(__file__).parent / "programs" / "staller.py"
        with subprocess.Popen([sys.executable, "-P", program, str(seconds), log.name]) as staller:
            yield
            staller.terminate()
        del request.config.stash[_LOG]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if (log := item.config.stash.get(_LOG, None)) and (stalls := log.read()):
        report.sections.append((f"Captured stalls {report.when}", stalls))
    return report
