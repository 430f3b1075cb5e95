"""After a block is interrupted or cancelled, its lock is not renewed, and observers see one release."""

import asyncio
import random
from collections import Counter

import anyio
import pytest

import redbolt
from tests.locks.redis.types.test_interrupts import Interrupt, run_with_interrupt
from tests.support.clients import eventually
from tests.system.conformance.cases import block_rule


def manager_of(scenario, lock):
    return lock if scenario.type.block is None else scenario.type.block(lock)


def is_renewed_type(lock_type):
    return lock_type.holders == 1 and "renewal" in lock_type.features


@pytest.mark.slow
@block_rule(applies_to=is_renewed_type, callers=["threads"])
@pytest.mark.heavy
def test_block_interrupted_at_any_instruction_leaves_no_lock_renewed(scenario, request):
    """The lock object and its thread both stay alive, so nothing else would end the renewal."""

    def block():
        with manager_of(scenario, scenario.reused_lock):
            pass

    for _ in range(2):  # the first run also fills caches and loads scripts
        with Interrupt() as dry_run:
            block()
    points = [point for point in dry_run.seen if is_outside_backends(point)]
    exits = [point for point in points if point[0].co_name == "__exit__"]
    if not request.config.getoption("long"):
        points = exits + random.Random(1).sample(points, min(20, len(points)))
    assert exits

    for point in points:
        run_with_interrupt(point, block)
        assert not scenario.reused_lock.held, point
        eventually(scenario.is_free, what=f"the lock is free after an interrupt at {point}")


def is_outside_backends(point):
    """Exclude interrupt points in the engines and database connections, which have their own tests."""
    return not any(
        f"/{folder}/" in point[0].co_filename for folder in ("_redis/pure", "_locks/sql", "_locks/zookeeper")
    )


@block_rule(applies_to=is_renewed_type, callers=["tasks"])
@pytest.mark.heavy
def test_lock_is_released_at_task_end_after_an_interrupt_at_the_start_of_aexit(scenario):
    async def block():
        async with manager_of(scenario, scenario.reused_lock):
            pass

    def run():
        asyncio.run(block())

    for _ in range(2):
        with Interrupt() as dry_run:
            run()
    assert run_with_interrupt(next(point for point in dry_run.seen if point[0].co_name == "__aexit__"), run)
    eventually(scenario.is_free)


@block_rule(applies_to=is_renewed_type, callers=["tasks"])
def test_anyio_cancellation_reports_one_release_per_acquire(scenario):
    """An anyio cancel scope cancels every later await, including the release."""
    seen = Counter()

    async def block(iterations):
        with anyio.CancelScope() as scope:
            canceller = asyncio.create_task(cancel_after(scope, iterations))
            async with manager_of(scenario, scenario.reused_lock):
                scope.cancel()
                await asyncio.sleep(60)
        canceller.cancel()

    async def cancel_after(scope, iterations):
        for _ in range(iterations):
            await asyncio.sleep(0)
        scope.cancel()

    async def blocks():
        for iterations in (10**9, 10**9, 0, 2, 5, 20):
            await asyncio.create_task(block(iterations))
            await asyncio.to_thread(eventually, scenario.is_free)

    stop = redbolt.observe(lambda event: seen.update([event.what] if asyncio._get_running_loop() else []))
    try:
        asyncio.run(blocks())
    finally:
        stop()
    assert seen["acquired"] >= 2
    assert seen == {"acquired": seen["acquired"], "released": seen["acquired"]}
