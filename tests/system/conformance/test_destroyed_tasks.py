"""On ZooKeeper and SQL databases, a task that is destroyed inside its block gives up its lock."""

import asyncio
import gc
import weakref

import pytest

from tests.support.clients import eventually
from tests.system.conformance.cases import block_rule

pytestmark = pytest.mark.usefixtures("manual_gc")


def destroy_a_task_inside(manager):
    loop = asyncio.new_event_loop()
    inside = asyncio.Event()

    async def hold_forever():
        async with manager:
            inside.set()
            await asyncio.sleep(3600)

    task = weakref.ref(loop.create_task(hold_forever()))
    loop.run_until_complete(inside.wait())
    loop.close()

    gc.collect()
    gc.collect()  # collect what the finalizers of the first pass have released
    assert task() is None


@block_rule(
    applies_to=lambda lock_type: lock_type.holders == 1,
    features={"fence"},
    lacks={"extend"},
    callers=["tasks"],
)
def test_a_task_that_is_destroyed_inside_its_block_or_guard_gives_up_the_lock(scenario):
    lock = scenario.reused_lock
    for manager in (lock, lock.guard()) if hasattr(lock, "guard") else (lock,):
        destroy_a_task_inside(manager)
        eventually(scenario.is_free)
