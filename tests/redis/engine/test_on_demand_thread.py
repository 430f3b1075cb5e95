"""`OnDemandThread` runs a work loop in a thread that exists only while there is work."""

from __future__ import annotations

import threading
from unittest import mock

import pytest

from redbolt._base.background import OnDemandThread
from tests.support.clients import eventually


def test_work_added_while_the_thread_is_exiting_is_still_done():
    work, late = ["first"], ["second"]

    def has_work() -> bool:
        answer = bool(work)
        if late:
            work.append(late.pop())
            loop.start()
        return answer

    loop = OnDemandThread("loop", "the loop", work.pop, has_work)
    loop.start()
    eventually(lambda: not (late or work or loop.is_running))


def test_work_loop_logs_an_error_and_continues(caplog):
    divisors = [1, 0]
    loop = OnDemandThread("loop", "the loop", lambda: 1 / divisors.pop(), lambda: divisors)
    loop.start()
    eventually(lambda: not loop.is_running)
    assert not divisors
    assert caplog.messages == ["the loop continues after an error"]
    caplog.clear()


@pytest.mark.parametrize("error", [RuntimeError, KeyboardInterrupt])
def test_failed_thread_start_can_be_retried(error):
    work = ["first"]
    loop = OnDemandThread("loop", "the loop", work.pop, lambda: work)
    with mock.patch.object(threading.Thread, "start", side_effect=error), pytest.raises(error):
        loop.start()
    loop.start()
    eventually(lambda: not work)


def test_starting_twice_runs_one_thread_and_end_stops_it():
    def threads() -> int:
        return sum(thread.name == "endless" for thread in threading.enumerate())

    woken = threading.Event()
    loop = OnDemandThread("endless", "the loop", woken.wait, lambda: True)
    loop.start()
    loop.start()
    assert threads() == 1
    loop.end(woken.set, 30)
    assert threads() == 0
