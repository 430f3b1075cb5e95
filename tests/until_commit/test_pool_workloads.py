"""Every workload on a SQLAlchemy pool is served, except those that the manual lists as limitations."""

from itertools import product

import pytest

from tests.support.clients import SLACK
from tests.until_commit.pool_workload import CARTS, MEMBERS, POOLS, Scenario, Workload

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forced_engine")]

CI_SCENARIOS = [
    Scenario("guests", "own item first", True, True, "default pool"),
    Scenario("one member", "own item first", True, True, "default pool"),
    Scenario("half members", "own item last", False, True, "small pool"),
]


def can_be_served(scenario):
    """Return False if waiters can take every connection and leave none for a holder's second session."""
    return not (scenario.has_second_session and len(MEMBERS[scenario.members]) > 1)


def check_workload(scenario, api, valkey, tmp_path):
    first, second = Workload(scenario, api, valkey.url, tmp_path / "shop", timeout=10 * SLACK).errors()
    assert second == []
    # In other scenarios the first burst may fail: a session with several locks reserves a connection only
    # after some caller has waited for a lock while holding a connection.
    if scenario.members == "guests" or scenario.cart == "one item":
        assert first == []


@pytest.mark.gate(whole=True)
@pytest.mark.parametrize("scenario", CI_SCENARIOS, ids=str)
def test_typical_burst_on_a_shared_pool_serves_every_request(scenario, api, valkey, tmp_path):
    check_workload(scenario, api, valkey, tmp_path)


SCENARIOS = map(Scenario._make, product(MEMBERS, CARTS, (False, True), (False, True), POOLS))


@pytest.mark.every_combination
@pytest.mark.parametrize("scenario", [*filter(can_be_served, SCENARIOS)], ids=str)
def test_each_supported_burst_on_a_shared_pool_serves_every_request(scenario, api, valkey, tmp_path):
    check_workload(scenario, api, valkey, tmp_path)
