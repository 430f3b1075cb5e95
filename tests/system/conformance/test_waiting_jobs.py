"""With ``blocking_timeout``, a job waits for another run, and then runs unless that run has succeeded."""

import asyncio
import threading
import time
from concurrent.futures import wait

import pytest

import redbolt
from tests.system.conformance.cases import rule
from tests.system.conformance.scenario import TIMEOUT

GRACE = 0.7  # seconds within which a non-waiting call returns, even on a quorum
YEARLY = {"cron": "0 2 1 1 *"}


def is_plain(lock_type):
    return lock_type.name in ("Lock", "RedLock")


@pytest.fixture
def call(scenario, case):
    """``call(body, **options)`` calls the job, as a function or as a coroutine."""

    def call_job(body, **options):
        once = redbolt.once(
            scenario.type.address(scenario.servers), scenario.name, otherwise="skipped", **options
        )
        if case[2] == "threads":
            return once(body)()

        async def task():
            return await asyncio.to_thread(body)

        return asyncio.run(once(task)())

    yield call_job
    redbolt.close()


class FirstRun:
    """A job run that holds the lock until the test makes it return or fail."""

    def __init__(self, call, background, **options):
        self._began, self._may_end = threading.Event(), threading.Event()
        self._fails = False
        self._call = background.submit(call, self._work, **options)
        assert self._began.wait(TIMEOUT)

    def _work(self):
        self._began.set()
        assert self._may_end.wait(TIMEOUT)
        if self._fails:
            raise KeyError("the job has failed")

    def end(self, *, fails):
        self._fails = fails
        self._may_end.set()
        assert isinstance(self._call.exception(TIMEOUT), KeyError if fails else type(None))


@rule("direct", is_plain)
@pytest.mark.heavy
def test_a_waiting_call_runs_the_job_after_a_failure(call, background):
    first = FirstRun(call, background, **YEARLY)
    second = background.submit(call, lambda: "ran", blocking_timeout="1h", **YEARLY)
    assert not wait([second], GRACE).done

    first.end(fails=True)
    assert second.result(TIMEOUT) == "ran"
    assert call(lambda: "ran", blocking_timeout="1h", **YEARLY) == "skipped"


@rule("direct", is_plain)
def test_waiting_call_is_skipped_if_the_running_job_succeeds(call, background):
    first = FirstRun(call, background, every="24h")
    second = background.submit(call, lambda: "ran", every="24h", blocking_timeout="1h")
    assert not wait([second], GRACE).done

    first.end(fails=False)
    assert second.result(TIMEOUT) == "skipped"


@rule("direct", is_plain)
@pytest.mark.heavy
def test_a_waiting_call_is_skipped_at_its_deadline(call, background):
    first = FirstRun(call, background, every="24h")
    began = time.monotonic()
    assert call(lambda: "ran", every="24h", blocking_timeout=GRACE) == "skipped"
    assert time.monotonic() - began >= GRACE
    first.end(fails=False)
