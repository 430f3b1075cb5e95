"""A job that exits successfully counts as done, unless the exit comes from a signal handler."""

import asyncio
import signal
import subprocess
import sys
from functools import partial

import click
import pytest

import redbolt
from tests.support import old_release
from tests.support.clients import SLACK, raw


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


def exit_click(code):
    click.Context(click.Command("report")).exit(code)


def exit_typer(code):
    """Typer has its own copy of Click's class."""
    raise type("Exit", (RuntimeError,), {"__module__": "typer._click.exceptions", "exit_code": code})


def exit_other_library(code):
    raise type("Exit", (RuntimeError,), {"__module__": "clicker", "exit_code": code})


def replace_celery_task():
    from celery import Celery

    with Celery(set_as_current=False) as app:
        task = app.task(stop, shared=False, lazy=False)
        replacement = task.s()
        replacement.freeze = replacement.delay = lambda *_: None  # so that no broker is needed
        task.push_request(id="1")
        task.replace(replacement)


def ignore_celery_task():
    from celery.exceptions import Ignore

    raise Ignore


@pytest.mark.parametrize(
    ("end", "error_name", "is_success"),
    [
        (partial(sys.exit, 0), "SystemExit", True),
        (partial(sys.exit, 1), "SystemExit", False),
        (partial(exit_click, 0), "Exit", True),
        (partial(exit_click, 1), "Exit", False),
        (partial(exit_typer, 0), "Exit", True),
        (partial(exit_other_library, 0), "Exit", False),
        pytest.param(replace_celery_task, "Ignore", True, marks=pytest.mark.heavy),
        pytest.param(ignore_celery_task, "Ignore", False, marks=pytest.mark.heavy),
    ],
    ids=["sys-0", "sys-1", "click-0", "click-1", "typer-0", "other-0", "celery-replace", "celery-ignore"],
)
def test_only_a_successful_exit_prevents_a_second_run(decorate_job, valkey, end, error_name, is_success):
    idempotent = redbolt.idempotent(valkey.url, "pay:{order_id}")
    for decorator in (redbolt.once(valkey.url, "report", "24h"), idempotent):
        with pytest.raises(BaseException, check=lambda error: type(error).__name__ == error_name):
            decorate_job(decorator, lambda _: end())()

    assert is_done(valkey.url) == is_success
    retry = decorate_job(idempotent, lambda _: "ran again")
    if is_success:
        with pytest.raises(redbolt.ResultUnavailable, match=f"unknown, because .* ended with {error_name}"):
            retry()
    else:
        assert retry() == "ran again"


def test_exit_whose_record_is_refused_is_logged(valkey, caplog):
    @redbolt.idempotent(valkey.url, "pay")
    def pay():
        raw(valkey, "RPUSH", "redbolt_result:{pay}", "other data")
        sys.exit(0)

    with pytest.raises(SystemExit):
        pay()
    assert "has run, but its result may not be stored" in caplog.text


@pytest.mark.slow
@pytest.mark.optional
def test_the_last_release_does_not_repeat_a_function_with_an_unknown_result(valkey):
    with pytest.raises(SystemExit):
        redbolt.idempotent(valkey.url, "pay:{code}", fingerprint=True)(lambda code: sys.exit(code))(0)

    program = f"""import redbolt
try:
    redbolt.idempotent({valkey.url!r}, "pay:{{code}}", fingerprint=True)(lambda code: "ran again")(0)
except redbolt.ResultUnavailable as error:
    print(error)
"""
    assert b"its result is unknown" in old_release.run("-c", program)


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
