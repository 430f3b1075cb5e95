"""With one session for each buyer, and a pool that has seen a member wait, no rush stalls or oversells."""

from collections import Counter

import pytest

from tests.services.until_commit.rush import Rush

pytestmark = pytest.mark.usefixtures("forced_engine")

QUICK_SEEDS = [6, 9, 24, 29]


def check_rush(seed, api, valkey, tmp_path):
    rush = Rush(seed, api, valkey.url, tmp_path / "shop")
    rush.run()

    assert not rush.has_stalled, "waiters had every connection, and their holder had none"
    assert rush.errors == []
    assert Counter(rush.sold) == rush.expected_sales()
    assert rush.owners == {}


@pytest.mark.every_case
@pytest.mark.parametrize("seed", QUICK_SEEDS)
def test_generated_rush_neither_stalls_nor_oversells(seed, api, valkey, tmp_path):
    check_rush(seed, api, valkey, tmp_path)


@pytest.mark.slow
@pytest.mark.every_combination
@pytest.mark.parametrize("seed", [seed for seed in range(100) if seed not in QUICK_SEEDS])
def test_further_generated_rushes_neither_stall_nor_oversell(seed, api, valkey, tmp_path):
    check_rush(seed, api, valkey, tmp_path)
