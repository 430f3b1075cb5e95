"""A real ``gunicorn --preload -k gevent``."""

import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.system.preloaded.section import CALLERS
from tests.system.preloaded.table import TIMEOUT


@contextmanager
def gunicorn(url, folder):
    """Serve shop.py with one worker, and yield its port."""
    config = folder / "gunicorn.conf.py"
    config.write_text("control_socket_disable = True\n")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "gunicorn", "--preload", "-k", "gevent", f"--config={config}"]
        command += [f"--bind=fd://{listener.fileno()}", f"tests.system.preloaded.shop:create_app({url!r})"]
        root = Path(__file__).parents[3]
        with subprocess.Popen(
            command, cwd=root, pass_fds=[listener.fileno()], start_new_session=True
        ) as server:
            try:
                yield listener.getsockname()[1]
            finally:
                os.killpg(server.pid, signal.SIGKILL)


def get(port, path):
    with closing(HTTPConnection("127.0.0.1", port, timeout=2 * TIMEOUT)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        body = response.read()
    assert response.status == 200, body
    return json.loads(body)


@pytest.mark.slow
@pytest.mark.gate
def test_preloaded_worker_serves_other_requests_while_buyers_take_turns(
    address, gate, background, tmp_path, monkeypatch
):
    monkeypatch.delenv("REDBOLT_ENGINE", raising=False)
    with gunicorn(address, tmp_path) as port:

        def wait_for_bystander():
            with suppress(OSError):  # after a failure, the worker is killed
                get(port, "/status")

        get(port, "/status")
        gate.hold_until(wait_for_bystander)
        try:
            list(background.map(partial(get, port), ["/buy"] * CALLERS))
        finally:
            gate.open()

        assert get(port, "/status") == {"entries": CALLERS, "most_inside": 1}
    assert gate.held > 0
