"""A job that calls `sys.exit` counts as done, unless the call comes from a signal handler."""

import asyncio
import signal
import subprocess
import sys
from functools import partial

import pytest

import redbolt
from tests.support.clients import SLACK


def stop(number=None, frame=None):
    sys.exit(0)


def replace_itself(number, frame):
    signal.signal(number, signal.SIG_IGN)
    stop()


class Service:
    def __call__(self, number, frame):
        del number, frame
        sys.exit()


def is_done(url):
    return redbolt.once(url, "report", "24h", otherwise=True)(lambda: False)()


@pytest.fixture
def exit_job(api, valkey):
    """``exit_job(handler, body)`` runs a job that ends with SystemExit."""

    def run(handler, body):
        async def task():
            body()

        async def main():
            with pytest.raises(SystemExit):
                await once(task)()

        once = redbolt.once(valkey.url, "report", "24h")
        signal.signal(signal.SIGTERM, handler)
        if api == "threads":
            with pytest.raises(SystemExit):
                once(body)()
        else:
            asyncio.run(main())

    before = signal.getsignal(signal.SIGTERM)
    yield run
    signal.signal(signal.SIGTERM, before)


@pytest.mark.parametrize(
    "handler",
    [lambda *_: sys.exit(), stop, replace_itself, Service(), partial(Service().__call__)],
    ids=["lambda", "function", "replaced", "object", "partial"],
)
def test_exit_from_a_signal_handler_does_not_mark_the_job_done(exit_job, valkey, handler):
    exit_job(handler, lambda: signal.raise_signal(signal.SIGTERM))
    assert not is_done(valkey.url)


def test_exit_from_a_direct_call_of_the_signal_handler_marks_the_job_done(exit_job, valkey):
    exit_job(stop, stop)
    assert is_done(valkey.url)


GEVENT = "import gevent.monkey; gevent.monkey.patch_all()"
HANDLER = "signal.signal(signal.SIGALRM, lambda *_: sys.exit())"


@pytest.mark.slow
@pytest.mark.parametrize("is_interrupted", [True, False])
@pytest.mark.parametrize(
    ("patch", "handler"),
    [
        (GEVENT, HANDLER),
        (GEVENT, "gevent.signal_handler(signal.SIGALRM, sys.exit)"),
        ("import eventlet; eventlet.monkey_patch()", HANDLER),
    ],
    ids=["gevent", "gevent's handler", "eventlet"],
)
def test_exit_in_a_greenlet_marks_the_job_done_unless_a_signal_caused_it(
    valkey, patch, handler, is_interrupted
):
    program = f"""{patch}
import signal, sys, time, redbolt
{handler}

@redbolt.once({valkey.url!r}, "report", "24h")
def report():
    if {is_interrupted}:
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        time.sleep(3600)
    sys.exit()

report()
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=30 * SLACK)
    assert is_done(valkey.url) != is_interrupted
