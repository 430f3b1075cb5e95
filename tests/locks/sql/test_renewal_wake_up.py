"""The pipe that wakes the renewal thread is closed with it, and survives a lack of descriptors."""

import errno
import os
import subprocess
import sys
import threading
from types import SimpleNamespace
from unittest import mock

import pytest

import redbolt
import redbolt.sql
from redbolt._base import greenlets
from redbolt._base.monotonic_event import MonotonicEvent
from redbolt._locks.sql.database import _databases
from tests.support.clients import eventually

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="counting descriptors needs /proc")

AMONG_GREENLETS = """
import gevent.monkey; gevent.monkey.patch_all()
import os, gevent
from redbolt._base.monotonic_event import MonotonicEvent

gevent.sleep(0)  # creates the hub
before = len(os.listdir("/proc/self/fd"))
event = MonotonicEvent()
event.wait(0)
event.close()
print(len(os.listdir("/proc/self/fd")) - before)
"""


@pytest.mark.slow
def test_descriptors_are_closed_although_the_hub_never_runs_again():
    assert subprocess.check_output([sys.executable, "-c", AMONG_GREENLETS], text=True) == "0\n"


def test_event_that_is_set_before_its_first_wait_does_not_block():
    event = MonotonicEvent()
    event.set()
    event.wait(3600)
    assert not event._is_set
    event.close()


def test_another_thread_wakes_a_waiter_that_is_about_to_poll(monkeypatch):
    event = MonotonicEvent()
    real_poll = greenlets.blocking_poll()
    ready = []

    def poll_after_set(timeout):
        setter = threading.Thread(target=event.set)
        setter.start()
        setter.join()
        ready.extend(real_poll.poll(0))

    poll = SimpleNamespace(register=real_poll.register, poll=poll_after_set)
    with monkeypatch.context() as patch:
        patch.setattr(greenlets, "blocking_poll", lambda: poll)
        event.wait(3600)
    event.close()
    assert ready


def test_wait_ends_early_while_the_process_has_no_descriptor_left():
    event = MonotonicEvent()
    with mock.patch("posix.pipe", side_effect=OSError(errno.EMFILE, "Too many open files")) as pipe:
        event.wait(3600)
    assert pipe.called


def test_pipe_is_opened_once_a_descriptor_is_free_again():
    event = MonotonicEvent()
    with mock.patch("posix.pipe", side_effect=OSError(errno.EMFILE, "Too many open files")):
        event.wait(0)
    event.wait(0)
    assert event._pipe.is_intact()
    event.close()


def test_pipe_that_the_program_has_closed_is_not_replaced():
    event = MonotonicEvent()
    event.wait(0)
    for end in event._pipe._ends[0]:
        os.close(end)
    with mock.patch("posix.pipe", side_effect=AssertionError):
        event.wait(3600)
        event.set()
        event.wait(3600)
    event.close()


@pytest.mark.gate
@pytest.mark.parametrize("waker", ["close", "relay"])
def test_pipe_stays_open_while_another_thread_writes_to_it(database, monkeypatch, waker):
    """Otherwise the byte could land in a file that has taken the descriptor's number."""
    with redbolt.sql.Lock(database.url, "name"):
        (renewer,) = [each for each in _databases.values() if each._held]
    pipe = renewer._wake._pipe
    eventually(pipe.is_intact)
    thread = renewer._thread
    real_wake = type(pipe).wake
    was_intact = []

    def stalled_wake(self):
        is_stalled = self is pipe and not was_intact
        if is_stalled:
            renewer._thread = None  # tells the renewal thread to end
        real_wake(self)
        if is_stalled:
            thread.join(0.3)  # times out, since that thread waits for this call
            was_intact.append(pipe.is_intact())

    monkeypatch.setattr(type(pipe), "wake", stalled_wake)
    if waker == "close":
        redbolt.close()
    else:
        renewer._relay_to_renewal_thread(lambda: None)
    assert was_intact == [True]
    eventually(lambda: not pipe.is_intact())
