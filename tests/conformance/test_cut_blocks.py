"""However a block is cut short, its lock is not renewed afterwards, and observers hear of one end."""

import asyncio
import random
from collections import Counter

import anyio
import pytest

import redbolt
from tests.conformance.cases import rule
from tests.lock.test_interrupts import Interrupt, run_with_interrupt
from tests.support.clients import eventually


def manager_of(scene, lock):
    return lock if scene.type.block is None else scene.type.block(lock)


def is_renewed_type(lock_type):
    return lock_type.holders == 1 and "renewal" in lock_type.features


@pytest.mark.slow
@rule(fits=is_renewed_type, callers=["threads"])
def test_an_interrupt_at_each_place_of_a_block_leaves_no_lock_renewed(scene, request):
    """The object is kept and its thread goes on, so nothing else would end the renewal."""

    def block():
        with manager_of(scene, scene.kept_lock):
            pass

    for _ in range(2):  # Python 3.12+ traces opcodes from the second call of a function on
        with Interrupt() as nowhere:
            block()
    places = [place for place in nowhere.seen if is_above_the_servers(place)]
    exits = [place for place in places if place[0].co_name == "__exit__"]
    if not request.config.getoption("long"):
        places = exits + random.Random(1).sample(places, min(20, len(places)))
    assert exits

    for place in places:
        run_with_interrupt(place, block)
        assert not scene.kept_lock.held, place
        eventually(scene.is_free, what=f"it is free after an interrupt at {place}")


def is_above_the_servers(place):
    """The engines and the connections to databases have such tests of their own."""
    return not any(f"/{folder}/" in place[0].co_filename for folder in ("_pure", "_sql", "_zookeeper"))


@rule(fits=is_renewed_type, callers=["tasks"])
def test_an_interrupt_at_the_start_of_aexit_ends_the_lock_with_its_task(scene):
    async def block():
        async with manager_of(scene, scene.kept_lock):
            pass

    def run():
        asyncio.run(block())

    for _ in range(2):
        with Interrupt() as nowhere:
            run()
    assert run_with_interrupt(next(place for place in nowhere.seen if place[0].co_name == "__aexit__"), run)
    eventually(scene.is_free)


@rule(fits=is_renewed_type, callers=["tasks"])
def test_each_acquire_has_one_end_when_a_scope_of_anyio_cancels(scene):
    """Such a scope cancels each further await, and so the release too."""
    seen = Counter()

    async def block(turns):
        with anyio.CancelScope() as scope:
            canceller = asyncio.create_task(cancel_after(scope, turns))
            async with manager_of(scene, scene.kept_lock):
                scope.cancel()
                await asyncio.sleep(60)
        canceller.cancel()

    async def cancel_after(scope, turns):
        for _ in range(turns):
            await asyncio.sleep(0)
        scope.cancel()

    async def blocks():
        for turns in (10**9, 10**9, 0, 2, 5, 20):
            await asyncio.create_task(block(turns))
            await asyncio.to_thread(eventually, scene.is_free)

    stop = redbolt.observe(lambda event: seen.update([event.what] if asyncio._get_running_loop() else []))
    try:
        asyncio.run(blocks())
    finally:
        stop()
    assert seen["acquired"] >= 2
    assert seen == {"acquired": seen["acquired"], "released": seen["acquired"]}
