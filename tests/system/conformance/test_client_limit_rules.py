"""When the servers accept no new connections, locks keep working on the process's open connections."""

from contextlib import ExitStack

import pytest

from tests.support.client_limit import client_limit
from tests.system.conformance.cases import rule
from tests.system.conformance.entry_styles import WITH_STATEMENT
from tests.system.conformance.scenario import TIMEOUT


@rule("quorum")  # only directly reachable Redis servers have this capability
@pytest.mark.heavy
def test_callers_share_open_connections_when_servers_are_at_their_client_limit(scenario):
    assert scenario.enter(WITH_STATEMENT, False).leave() is None
    scenario.servers.wait_for_writes()

    with ExitStack() as stack:
        for url in scenario.servers.urls:
            stack.enter_context(client_limit(url))
        holds = [
            scenario.start(WITH_STATEMENT, False, f"{scenario.name}:{number % 6}") for number in range(12)
        ]
        for hold in holds:
            hold.may_leave.set_result(None)

        assert [hold.ended.result(TIMEOUT) for hold in holds] == [None] * 12
