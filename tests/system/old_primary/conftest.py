"""The fixture that runs a cell of the table."""

from contextlib import ExitStack

import pytest

import redbolt
from tests.support.clients import eventually, watchdog_thread_ids
from tests.support.tls import Certificate
from tests.system.old_primary.application import Application
from tests.system.old_primary.scene import Scene
from tests.system.old_primary.states import STATES


def stop_engines(clock):
    """Wait for the watchdog's exit before the clock is reset, which would postpone its timers."""
    redbolt.close()

    def has_stopped():
        clock(1)
        return not watchdog_thread_ids("pure")

    eventually(has_stopped, 10, "the watchdog has exited")


@pytest.fixture(scope="session")
def certificate(tmp_path_factory):
    return Certificate(tmp_path_factory.mktemp("certificate"))


@pytest.fixture
def check_failover(state, api, kind, timeout, forced_engine, valkeys, clock, caplog, monkeypatch, request):
    """A function that runs the cell on a kind of deployment."""

    def check(deployment_class):
        certificate = request.getfixturevalue("certificate") if state == "tls_handshake" else None
        with ExitStack() as stack:
            deployment = deployment_class(valkeys, certificate, caplog, stack)
            stack.callback(stop_engines, clock)
            app = Application(deployment, api, kind, timeout, stack)
            scene = Scene(deployment, app, clock, monkeypatch, stack)
            try:
                scene.run(STATES[state])
            finally:
                scene.resume()
                app.await_calls()

    return check
