"""The time limits of real gunicorn and Celery workers do not make an idempotent function run twice."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection

import pytest

from tests.support.celery_worker import CeleryWorker
from tests.support.clients import SLACK, eventually, raw

pytestmark = pytest.mark.slow
TIMEOUT = 60 * SLACK
PAYMENT = """
import signal, redbolt, redis

@redbolt.idempotent(URL, "pay:17")
def charge():
    if redis.Redis.from_url(URL).incr("charges") == 1:
        signal.pause()  # also blocks the loop of a gevent worker
    return "paid"

def outcome():
    try:
        return charge()
    except redbolt.ResultUnavailable:
        return "unknown"
"""
WSGI_APP = """
def app(environ, start_response):
    body = outcome().encode()
    start_response("200 OK", [])
    return [body]
"""
CELERY_APP = """
import celery

app = celery.Celery(broker=URL)

@app.task
def pay():
    redis.Redis.from_url(URL).set("outcome", outcome())

@app.task
def note_failure(request, error, traceback):
    redis.Redis.from_url(URL).set("failure", type(error).__name__)
"""


@contextmanager
def gunicorn(folder, source, kind):
    """Serve ``app`` with one worker that has a short time limit, and yield a function that gets a page."""
    (folder / "shop.py").write_text(source)
    (folder / "gunicorn.conf.py").write_text("control_socket_disable = True\n")
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def get():
            with closing(HTTPConnection(*listener.getsockname(), timeout=TIMEOUT)) as connection:
                connection.request("GET", "/")
                return connection.getresponse().read()

        command = [sys.executable, "-m", "gunicorn", "-k", kind, f"--timeout={round(3 * SLACK)}"]
        command += [f"--bind=fd://{listener.fileno()}", "shop:app"]
        with subprocess.Popen(
            command, cwd=folder, pass_fds=[listener.fileno()], start_new_session=True
        ) as server:
            try:
                yield get
            finally:
                os.killpg(server.pid, signal.SIGKILL)


def assert_one_unfinished_run(valkey):
    assert raw(valkey, "GET", "charges") == b"1"
    command = [sys.executable, "-m", "redbolt", "who", "--node", valkey.url, "pay:17"]
    assert "unfinished run" in subprocess.run(command, capture_output=True, text=True).stdout


@pytest.mark.parametrize("kind", ["sync", "gevent"])
def test_request_is_not_repeated_after_the_timeout_of_gunicorn(valkey, tmp_path, kind):
    with gunicorn(tmp_path, f"URL = {valkey.url!r}{PAYMENT}{WSGI_APP}", kind) as get:
        with suppress(ConnectionError):
            get()
        raw(valkey, "DEL", "pay:17")  # the lease of a killed worker ends
        assert get() == b"unknown"

    assert_one_unfinished_run(valkey)


@pytest.mark.parametrize(
    ("limit", "error"), [("soft_time_limit", b"SoftTimeLimitExceeded"), ("time_limit", b"TimeLimitExceeded")]
)
def test_task_is_not_repeated_after_a_time_limit_of_celery(valkey, tmp_path, limit, error):
    with CeleryWorker(tmp_path, f"URL = {valkey.url!r}{PAYMENT}{CELERY_APP}") as worker:
        worker.run(f"pay.apply_async({limit}={2 * SLACK}, link_error=note_failure.s())")
        eventually(lambda: raw(valkey, "GET", "failure") == error, TIMEOUT)
        raw(valkey, "DEL", "pay:17")  # the lease of a killed process ends

        worker.run("pay.delay()")
        eventually(lambda: raw(valkey, "EXISTS", "outcome"), TIMEOUT)

    assert raw(valkey, "GET", "outcome") == b"unknown"
    assert_one_unfinished_run(valkey)
