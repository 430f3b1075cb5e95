"""A pytest plugin for failures that the machine may cause: a timeout, or a step of the wall clock.

With ``--long`` or ``--retry-timeouts``, a test with such a failure is retried once. Other failures are never
retried, because a retry would hide a rare race. ``--failures FILE`` lists both kinds for `make test-long`.
"""

from __future__ import annotations

import fcntl
import json
import queue
import subprocess
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis
from _pytest.runner import runtestprotocol

import redbolt
from tests.support.timing_checks import TimingFailure

MIN_CLOCK_STEP = 0.05  # seconds: corrections of a running clock are much smaller

# These errors report a timeout, and say nothing about who holds a lock or what was written.
TIMEOUT_ERRORS = (
    TimingFailure,
    TimeoutError,
    queue.Empty,
    subprocess.TimeoutExpired,
    redis.TimeoutError,
    redbolt.LockTimeout,
    redbolt.NodesUnavailable,
    redbolt.ReleaseUnconfirmed,
)
ASSERTION_ERRORS = (AssertionError, pytest.fail.Exception)

ERRORS = pytest.StashKey[list[BaseException]]()  # the errors from a test's set-up, call and teardown


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--retry-timeouts", action="store_true", help="retry a test once if it only timed out")
    parser.addoption("--failures", type=Path, metavar="FILE", help="append a line of JSON for each failure")


def _wall_clock_offset() -> float:
    """The seconds by which the wall clock, which servers use, is ahead of the system's monotonic clock."""
    return time.time() - time.monotonic()


@contextmanager
def _machine_lock(item: pytest.Item, mode: int) -> Iterator[None]:
    """Share the machine with the `timing` tests of other workers (LOCK_SH), or keep them out (LOCK_EX)."""
    if not hasattr(item.config, "workerinput") or not item.get_closest_marker("timing"):
        yield
        return
    folder = Path(item.config.option.basetemp).parent  # common to the workers of a run
    with (folder / "machine").open("w") as machine:
        with (folder / "turnstile").open("w") as turnstile:  # keeps LOCK_SH from starving LOCK_EX
            fcntl.flock(turnstile, fcntl.LOCK_EX)
            fcntl.flock(machine, mode)
        try:
            yield
        finally:
            fcntl.flock(machine, fcntl.LOCK_UN)  # closing is not enough if a child inherits the file


def _exception_chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and its chain of contexts, except the errors that `TimingFailure` wraps."""
    while error is not None:
        yield error
        if isinstance(error, TimingFailure) and error.__cause__ is not None:
            error = error.__cause__
        error = error.__context__


def _is_retryable(error: BaseException, retryable: tuple[type[BaseException], ...]) -> bool:
    """Whether an error is in ``retryable`` or results from a timing check, and masks no other failed
    assertion.
    """
    if isinstance(error, BaseExceptionGroup):
        return all(_is_retryable(member, retryable) for member in error.exceptions)
    if isinstance(error, pytest.PytestUnhandledThreadExceptionWarning) and error.__cause__ is not None:
        return _is_retryable(error.__cause__, retryable)

    chain = list(_exception_chain(error))
    if any(isinstance(link, ASSERTION_ERRORS) and not isinstance(link, TimingFailure) for link in chain):
        return False
    return isinstance(error, retryable) or any(isinstance(link, TimingFailure) for link in chain)


def _is_timing_failure(item: pytest.Item, clock_step: float) -> bool:
    """Whether only timing checks have failed. A wall clock that is set forward ends leases early."""
    retryable = (*TIMEOUT_ERRORS, redbolt.LockLost) if clock_step > MIN_CLOCK_STEP else TIMEOUT_ERRORS
    errors = item.stash[ERRORS]
    return bool(errors) and all(_is_retryable(error, retryable) for error in errors)


def _retries_timeouts(config: pytest.Config) -> bool:
    options = config.option
    return options.retry_timeouts or (options.long and not options.quick and not options.gate)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and call.excinfo is not None:
        item.stash[ERRORS].append(call.excinfo.value)
    return report


def _attempt(item: pytest.Item, nextitem: pytest.Item | None) -> tuple[list[pytest.TestReport], bool]:
    """Run a test. Return its reports, and whether it should be retried."""
    item.stash[ERRORS] = []
    before = _wall_clock_offset()
    reports = runtestprotocol(item, nextitem=nextitem, log=False)
    clock_step = _wall_clock_offset() - before
    is_timing_failure = _is_timing_failure(item, clock_step)
    del item.stash[ERRORS]  # the tracebacks would keep the test's connections open

    for report in reports:
        report.is_timing_failure = is_timing_failure
    return reports, is_timing_failure and _retries_timeouts(item.config)


def _message(report: pytest.TestReport | pytest.CollectReport) -> str:
    crash = getattr(report.longrepr, "reprcrash", report.longrepr)
    return str(crash).partition("\n")[0]


def pytest_runtest_protocol(item: pytest.Function, nextitem: pytest.Item | None) -> bool:
    """Run a test, and retry it once after a timing failure. Other `timing` tests wait during the retry."""
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    with _machine_lock(item, fcntl.LOCK_SH):
        reports, should_retry = _attempt(item, nextitem)

    if should_retry:
        first_failure = _message(next(report for report in reports if report.failed))
        with _machine_lock(item, fcntl.LOCK_EX):
            reports, _ = _attempt(item, nextitem)
        reports[0].first_failure = first_failure

    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    reports = [report for group in terminalreporter.stats.values() for report in group]
    retried = [report for report in reports if hasattr(report, "first_failure")]
    if retried:
        terminalreporter.section("tests that were tried a second time", yellow=True)
        for report in retried:
            terminalreporter.line(f"{report.nodeid} - {report.first_failure}")

    if config.option.failures and not hasattr(config, "workerinput"):  # the controller has all reports
        _list_failures([report for report in reports if getattr(report, "failed", False)], retried, config)


def _list_failures(
    failed: list[pytest.TestReport], retried: list[pytest.TestReport], config: pytest.Config
) -> None:
    found = {report.nodeid: ("time, once", report.first_failure) for report in retried}
    for report in reversed(failed):
        found[report.nodeid] = (
            "time" if getattr(report, "is_timing_failure", False) else "safety",
            _message(report),
        )
    with config.option.failures.open("a") as file:
        for case, (kind, message) in found.items():
            print(json.dumps({"case": case, "kind": kind, "message": message}), file=file)
