"""A pytest plugin for failures that the machine may cause: a missed time limit, a wall clock that was set."""

from __future__ import annotations

import fcntl
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol

CLOCK_SET = 0.05  # seconds: corrections of a running clock are much smaller


def _ahead() -> float:
    """The seconds by which the wall clock, which servers use, is ahead of the system's monotonic clock."""
    return time.time() - time.monotonic()


@contextmanager
def _machine(item: pytest.Item, mode: int) -> Iterator[None]:
    """Share the machine with the `timing` tests of other workers (LOCK_SH), or keep them out (LOCK_EX)."""
    if not hasattr(item.config, "workerinput") or not item.get_closest_marker("timing"):
        yield
        return
    folder = Path(item.config.option.basetemp).parent  # common to the workers of a run
    with (folder / "machine").open("w") as machine:
        with (folder / "turnstile").open("w") as turnstile:  # so that shared users cannot overtake
            fcntl.flock(turnstile, fcntl.LOCK_EX)
            fcntl.flock(machine, mode)
        try:
            yield
        finally:
            fcntl.flock(machine, fcntl.LOCK_UN)  # a forked child may keep the file open


def _attempt(item: pytest.Item, nextitem: pytest.Item | None) -> list[pytest.TestReport]:
    """Run a test, and report a failure as a skip if the wall clock was set meanwhile. When a virtual machine
    is migrated, it stops for seconds; then its clock is set, and leases expire too early on the servers.
    """
    before = _ahead()
    reports = runtestprotocol(item, nextitem=nextitem, log=False)
    step = _ahead() - before
    for report in reports:
        if report.failed and abs(step) > CLOCK_SET:
            reason = f"{item.name} failed while the wall clock was set by {step:+.2f} s"
            report.outcome = "skipped"
            report.longrepr = str(item.path), (item.location[1] or 0) + 1, reason
    return reports


def pytest_runtest_protocol(item: pytest.Function, nextitem: pytest.Item | None) -> bool:
    """Give a test that is marked `timing`, and no other, a second attempt, while the other workers wait."""
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    with _machine(item, fcntl.LOCK_SH):
        reports = _attempt(item, nextitem)
    failure = next((report for report in reports if report.failed), None)
    if failure and item.get_closest_marker("timing"):
        crash = getattr(failure.longrepr, "reprcrash", failure.longrepr)
        with _machine(item, fcntl.LOCK_EX):
            reports = _attempt(item, nextitem)
        reports[0].first_failure = str(crash).partition("\n")[0]
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = [report for group in terminalreporter.stats.values() for report in group]
    retried = [report for report in reports if hasattr(report, "first_failure")]
    if retried:
        terminalreporter.section("timing tests that were tried a second time", yellow=True)
        for report in retried:
            terminalreporter.line(f"{report.nodeid} - {report.first_failure}")
