"""An asyncio `Leader` whose event loop is closed while it leads."""

import asyncio
import gc
import sys

import pytest

import redbolt.asyncio
from tests.support.clients import eventually, raw

pytestmark = pytest.mark.usefixtures("manual_gc")


@pytest.fixture(params=["asyncio", "uvloop"])
def loop(request):
    loop = pytest.importorskip(request.param).new_event_loop()
    loop.set_exception_handler(lambda loop, context: None)  # silence "Task was destroyed but it is pending"
    yield loop
    loop.close()


@pytest.fixture
def ignored_errors(monkeypatch):
    errors = []
    monkeypatch.setattr(sys, "unraisablehook", lambda unraisable: errors.append(repr(unraisable.exc_value)))
    return errors


@pytest.mark.parametrize("has_block", [False, True])
def test_a_leader_resigns_when_its_loop_is_closed(engine_kind, valkey, loop, ignored_errors, has_block):
    leader = redbolt.asyncio.leader(valkey.url, "worker", engine=engine_kind)

    async def lead_in_a_block(leader):
        async with leader:
            await asyncio.Event().wait()

    async def start(leader):
        block = asyncio.create_task(lead_in_a_block(leader)) if has_block else await leader.__aenter__()
        await asyncio.sleep(0)
        assert await leader.wait()
        return block

    block = loop.run_until_complete(start(leader))
    assert raw(valkey, "EXISTS", "worker")

    loop.close()
    assert not leader.leads
    eventually(lambda: not raw(valkey, "EXISTS", "worker"))

    del leader, block
    gc.collect()
    assert ignored_errors == []


def test_leader_resigns_if_its_coroutine_is_closed_while_the_loop_is_stopped(engine_kind, valkey, loop):
    leader = redbolt.asyncio.leader(valkey.url, "worker", engine=engine_kind)

    async def lead():
        async with leader:
            await asyncio.sleep(0)

    async def start(block):
        block.send(None)
        assert await leader.wait()

    block = lead()
    loop.run_until_complete(start(block))

    block.close()
    assert not leader.leads
    eventually(lambda: not raw(valkey, "EXISTS", "worker"))
    loop.run_until_complete(asyncio.wait(asyncio.all_tasks(loop)))
