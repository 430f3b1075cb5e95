"""Bursts on a SQLAlchemy pool that `test_rushes.py` does not generate are served too: those without members,
and those with second sessions.
"""

from itertools import product

import pytest

from tests.services.until_commit.pool_workload import CARTS, MEMBERS, POOLS, Scenario, Workload
from tests.support.clients import SLACK

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forced_engine")]

CI_SCENARIOS = [
    Scenario("guests", "own item first", True, True, "default pool"),
    Scenario("one member", "own item last", True, True, "default pool"),
]


def is_in_table(scenario):
    """With a member, carts that lock their own item first can take every connection and leave none for a
    second session. The manual states this limit.
    """
    return scenario.members == "guests" or (scenario.has_second_session and scenario.cart != "own item first")


def check_workload(scenario, api, valkey, tmp_path):
    assert Workload(scenario, api, valkey.url, tmp_path / "shop", timeout=10 * SLACK).errors() == [[], []]


@pytest.mark.gate(whole=True)
@pytest.mark.parametrize("scenario", CI_SCENARIOS, ids=str)
def test_typical_burst_on_a_shared_pool_serves_every_request(scenario, api, valkey, tmp_path):
    check_workload(scenario, api, valkey, tmp_path)


SCENARIOS = map(Scenario._make, product(MEMBERS, CARTS, (False, True), (False, True), POOLS))


@pytest.mark.every_combination
@pytest.mark.parametrize("scenario", [*filter(is_in_table, SCENARIOS)], ids=str)
def test_each_supported_burst_on_a_shared_pool_serves_every_request(scenario, api, valkey, tmp_path):
    check_workload(scenario, api, valkey, tmp_path)
