"""The pipe that wakes the renewal thread is closed with it, and survives a lack of descriptors."""

import errno
import os
import subprocess
import sys
import threading
from types import SimpleNamespace
from unittest import mock

import pytest

from redbolt._base import greenlets
from redbolt._base.monotonic_event import MonotonicEvent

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
