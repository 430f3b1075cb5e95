"""With one session for each buyer, and a pool that has seen a member wait, no rush stalls or oversells."""

import asyncio
from collections import Counter
from unittest.mock import Mock

import pytest
import sqlalchemy as sa
from sqlalchemy.util import greenlet_spawn

from tests.until_commit.rush import HAS_FAULTY_ASYNC_POOL, Rush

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


def test_async_pool_strands_a_task_only_in_the_versions_that_the_manual_names():
    """No lock takes part: the stall is the pool's own."""

    async def is_stranded():
        pool = sa.AsyncAdaptedQueuePool(Mock, pool_size=1, max_overflow=1)
        first = await greenlet_spawn(pool.connect)
        surplus = await greenlet_spawn(pool.connect)
        await greenlet_spawn(first.close)

        early = asyncio.create_task(greenlet_spawn(pool.connect))
        await asyncio.sleep(0)
        await greenlet_spawn(surplus.close)
        late = await greenlet_spawn(pool.connect)
        for _ in range(10):
            await asyncio.sleep(0)
        waits_beside_room = not early.done() and pool.checkedout() == 1

        await greenlet_spawn(late.close)
        await greenlet_spawn((await early).close)
        return waits_beside_room

    assert asyncio.run(is_stranded()) == HAS_FAULTY_ASYNC_POOL
