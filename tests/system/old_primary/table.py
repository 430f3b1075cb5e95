"""The cells of the table, and those that CI runs."""

from itertools import product

import pytest

from tests.support.actors import APIS
from tests.support.processes import needs_full_backlog, needs_proc
from tests.system.old_primary.states import STATES


def _exists(state, api, kind, timeout):
    if timeout == "none" and kind != "install":  # ``node_timeout=None`` is the default
        return False
    return (state, api) not in {("pipelined_acquire", "tasks"), ("spare", "threads")}


def _cell(state, api, kind, timeout, in_ci):
    marks = [pytest.mark.slow, pytest.mark.every_combination]
    if (state, api, kind, timeout) in in_ci:
        marks.append(pytest.mark.gate(whole=True))
    if timeout == "default" or state in ("health_check", "spare"):  # the state ends after a second at most
        marks.append(pytest.mark.timing)
    if state == "tls_handshake":
        marks.append(pytest.mark.optional)
    if state == "connect":
        marks += needs_full_backlog, needs_proc
    return pytest.param(state, api, kind, timeout, marks=marks)


def each_cell(in_ci, without=()):
    """Decorator: run a test for each cell, except in the states ``without``."""
    cells = [
        _cell(name, api, kind, timeout, in_ci)
        for name, state in STATES.items()
        for api, kind, timeout in product(APIS, state.kinds, state.timeouts)
        if name not in without and _exists(name, api, kind, timeout)
    ]
    return pytest.mark.parametrize(("state", "api", "kind", "timeout"), cells)
