"""Servers that accept no further connection: each lock goes on with those that the process has."""

from contextlib import ExitStack

from tests.conformance.cases import rule
from tests.conformance.scene import LIMIT
from tests.conformance.ways import STATEMENT
from tests.support.client_limit import client_limit


@rule("quorum")  # only servers of Redis that a test can reach directly offer it
def test_callers_share_the_connections_of_full_servers(scene):
    assert scene.enter(STATEMENT, False).leave() is None
    scene.servers.wait_for_writes()

    with ExitStack() as stack:
        for url in scene.servers.urls:
            stack.enter_context(client_limit(url))
        visits = [scene.start(STATEMENT, False, f"{scene.name}:{number % 6}") for number in range(12)]
        for visit in visits:
            visit.may_leave.set_result(None)

        assert [visit.ended.result(LIMIT) for visit in visits] == [None] * 12
