"""An unanswered release never hides a loss, because a retry cannot tell what the first request did."""

import redis
import redis.asyncio

from redbolt import ReleaseUnconfirmed
from tests.support.clients import eventually
from tests.system.conformance.cases import rule
from tests.system.conformance.entry_styles import WITH_STATEMENT
from tests.system.conformance.scenario import TIMEOUT
from tests.system.conformance.test_conformance import is_loss, snapshot_held_by_other_client


@rule("direct", lambda lock_type: lock_type.leased and lock_type.confirms_release)
def test_unanswered_release_does_not_hide_a_lost_lock(proxies, scenario):
    held_snapshot = snapshot_held_by_other_client(scenario)
    hold = scenario.enter(WITH_STATEMENT, False)
    scenario.servers.wait_for_writes()
    in_use = [proxy for proxy in proxies if proxy.connections]
    for proxy in in_use:
        proxy.blackhole("up")
    scenario.servers.restore(held_snapshot)

    hold.may_leave.set_result(None)
    eventually(lambda: hold.ended.done() or all(proxy.has_lost_bytes for proxy in in_use), TIMEOUT)
    for proxy in in_use:
        proxy.clear_faults()

    error = hold.ended.result(TIMEOUT)
    unconfirmed = redis.ConnectionError if scenario.type.name == "compat" else ReleaseUnconfirmed
    assert is_loss(scenario, error) or isinstance(error, unconfirmed), error
    for before, after in zip(held_snapshot, scenario.servers.snapshot(), strict=True):
        assert before.items() <= after.items()
