"""`redbolt run --single-child` leaves it to the command to signal its workers."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from http.client import HTTPConnection

import pytest
from celery import Celery

from tests.cli.test_run_descendants import SERVICE, TIMEOUT, is_responding
from tests.support.clients import SLACK, eventually, raw
from tests.support.processes import is_running, needs_proc

pytestmark = [pytest.mark.slow, needs_proc]
# Starts its arguments as a worker in another session. Prints each signal, and exits after TERM or INT.
MANAGER = """
import signal, subprocess, sys
subprocess.Popen(sys.argv[1:], close_fds=False, start_new_session=True)
stops = {signal.SIGTERM, signal.SIGINT}
handled = stops | {signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2}
signal.pthread_sigmask(signal.SIG_BLOCK, handled)
print("ready", flush=True)
while (number := signal.sigwait(handled)) not in stops:
    print(number.name, flush=True)
"""
SHOP = """
import os, redis
from celery import Celery
server = redis.from_url(os.environ["REDBOLT_NODE"], socket_timeout=None)
celery = Celery(broker=os.environ["REDBOLT_NODE"])

@celery.task(name="work")
def work():
    server.set("worker", os.getpid())
    server.blpop("go")
    server.set("done", 1)

def app(environ, start_response):
    work.run()
    start_response("200 OK", [])
    return [b"sold"]
"""


@pytest.fixture
def start(valkey, forced_engine, tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    with ExitStack() as stack:

        def start(*command, wrapper=(), ttl=30, **options):
            run = [*wrapper, sys.executable, "-m", "redbolt", "run", "job", "--ttl", f"{ttl * SLACK}s"]
            process = subprocess.Popen(
                [*run, "--single-child", sys.executable, *command],
                env=os.environ | {"REDBOLT_NODE": valkey.url},
                cwd=tmp_path,
                start_new_session=True,
                **options,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start


@pytest.fixture
def start_manager(start):
    """Return the process of `redbolt run`, and a connection to the worker."""
    connection, child_end = socket.socketpair()

    def start_manager(**options):
        command = "-c", MANAGER, sys.executable, "-c", SERVICE, str(child_end.fileno())
        run = start(*command, pass_fds=[child_end.fileno()], stdout=subprocess.PIPE, text=True, **options)
        child_end.close()
        connection.settimeout(TIMEOUT)
        assert run.stdout.readline() == "ready\n"
        assert is_responding(connection)
        return run, connection

    with connection, child_end:
        yield start_manager


@pytest.mark.gate
def test_worker_is_only_signalled_once_the_command_has_stopped(start_manager, valkey):
    run, worker = start_manager()
    for number in signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2:
        run.send_signal(number)
        assert run.stdout.readline() == f"{number.name}\n"
        assert is_responding(worker)
    run.terminate()
    assert worker.recv(1) == b"!"
    assert is_responding(worker)
    assert raw(valkey, "EXISTS", "job")
    run.terminate()  # the command is gone, so this signal is for the worker
    assert worker.recv(1) == b"!"
    worker.shutdown(socket.SHUT_WR)
    assert run.wait(TIMEOUT) == 0
    assert not raw(valkey, "EXISTS", "job")


def test_lost_lock_terminates_each_descendant_once_and_then_kills_it(start_manager, valkey):
    run, worker = start_manager(ttl=6)
    raw(valkey, "SET", "job", "somebody else")
    assert run.wait(TIMEOUT) == 70
    with worker.makefile("rb") as rest:
        assert rest.read() == b"!"


def test_ctrl_backslash_spares_a_worker_in_another_session(start_manager):
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal):
        run, worker = start_manager(wrapper=["sh", "-c", f'exec "$@" <>{os.ttyname(terminal)}', "sh"])
        keys.write(b"\x1c")
        assert run.stdout.readline() == "SIGQUIT\n"
        keys.write(b"\x03")
        assert worker.recv(1) == b"!"
        assert is_responding(worker)


def test_a_daemon_outlives_a_command_that_exits_by_itself(start):
    connection, child_end = socket.socketpair()
    with connection, child_end:
        code = "import subprocess, sys; subprocess.Popen(sys.argv[1:], close_fds=False)"
        daemon = sys.executable, "-c", SERVICE, str(child_end.fileno())
        assert start("-c", code, *daemon, pass_fds=[child_end.fileno()]).wait(TIMEOUT) == 0
        connection.settimeout(TIMEOUT)
        assert is_responding(connection)


def test_reload_of_gunicorn_drops_no_request(start, valkey, tmp_path):
    log = tmp_path / "log"
    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("w") as output:
        command = "-m", "gunicorn", "--bind", f"fd://{listener.fileno()}", "shop:app"
        run = start(*command, pass_fds=[listener.fileno()], stderr=output)
        client = HTTPConnection(*listener.getsockname(), timeout=TIMEOUT)
        try:
            client.request("GET", "/")
            worker = int(eventually(lambda: raw(valkey, "GET", "worker"), TIMEOUT))
            run.send_signal(signal.SIGHUP)
            eventually(lambda: log.read_text().count("Booting worker") > 1, TIMEOUT)
            raw(valkey, "RPUSH", "go", 1)
            assert client.getresponse().read() == b"sold"
        finally:
            client.close()
    eventually(lambda: not is_running(worker), TIMEOUT)
    assert raw(valkey, "EXISTS", "job")
    run.terminate()
    assert run.wait(TIMEOUT) == 0


def test_stop_of_celery_lets_its_task_finish(start, valkey, tmp_path):
    log = tmp_path / "log"
    with log.open("w") as output:
        options = "--concurrency=1", "--without-mingle", "--without-gossip", "--without-heartbeat"
        run = start("-m", "celery", "-A", "shop.celery", "worker", *options, stdout=output)
    with Celery(broker=valkey.url, set_as_current=False) as celery, celery.connection_for_write() as broker:
        celery.send_task("work", connection=broker)
    eventually(lambda: raw(valkey, "GET", "worker"), 2 * TIMEOUT)
    run.terminate()
    eventually(lambda: "Warm shutdown" in log.read_text(), TIMEOUT)
    assert raw(valkey, "EXISTS", "job")
    raw(valkey, "RPUSH", "go", 1)
    assert run.wait(2 * TIMEOUT) == 0
    assert raw(valkey, "EXISTS", "done")
    assert not raw(valkey, "EXISTS", "job")
