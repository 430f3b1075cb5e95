"""The fixture that runs a cell of the table."""

from contextlib import ExitStack

import pytest

import redbolt
from tests.old_primary.application import Application
from tests.old_primary.scene import Scene
from tests.old_primary.states import STATES
from tests.support.tls import Certificate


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
            stack.callback(redbolt.close)
            app = Application(deployment, api, kind, timeout, stack)
            scene = Scene(deployment, app, clock, monkeypatch, stack)
            try:
                scene.run(STATES[state])
            finally:
                scene.resume()
                app.await_calls()

    return check
