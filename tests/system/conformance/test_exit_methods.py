"""Outside a ``with`` statement, ``__exit__`` and ``__aexit__`` are ordinary methods."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from unittest import mock

import pytest

from redbolt._locks.holders.with_statements import WatchedExit
from tests.system.conformance.cases import block_rule
from tests.system.conformance.test_block_exits import NO_ERROR, context_manager, has_no_client


@pytest.fixture(autouse=True)
def _use_engines_exit_binding(scenario, engine_kind, monkeypatch):
    """Restore the pure ``__get__``, which the process's first native lock has replaced for all locks."""
    if engine_kind == "pure":
        monkeypatch.setattr(WatchedExit, "__get__", WatchedExit._bind)


@block_rule(callers=["threads"])
def test_discarding_a_bound_exit_method_does_not_release_the_lock(scenario):
    block = context_manager(scenario, scenario.name)
    with ExitStack() as on_error:
        on_error.push(block.__exit__)
        block.__enter__()
        on_error.pop_all()

    with ThreadPoolExecutor(1) as contender:
        assert not contender.submit(scenario.is_free).result()
    block.__exit__(*NO_ERROR)
    assert scenario.is_free()


@block_rule(applies_to=has_no_client, callers=["tasks"])
def test_discarded_aexit_method_does_not_release_the_lock_when_its_task_ends(scenario):
    block = context_manager(scenario, scenario.name)

    async def begin():
        async with AsyncExitStack() as on_error:
            on_error.push_async_exit(block.__aexit__)
            await block.__aenter__()
            on_error.pop_all()

    asyncio.run(begin())
    assert not scenario.is_free()


def patches_of(block, name):
    """Yield a plain and an autospec patch of the method, each with the arguments that its mock should
    receive.
    """
    owner = next(kind for kind in type(block).__mro__ if name in vars(kind))
    yield mock.patch.object(owner, name), NO_ERROR
    yield mock.patch.object(owner, name, autospec=True), (block, *NO_ERROR)


@block_rule(callers=["threads"])
def test_exit_can_be_mocked(scenario):
    block = context_manager(scenario, scenario.name)
    for patch, arguments in patches_of(block, "__exit__"):
        with mock.patch.object(type(block), "__enter__"), patch as mocked, block:
            pass
        mocked.assert_called_once_with(*arguments)


@block_rule(callers=["tasks"])
@pytest.mark.heavy
def test_aexit_can_be_mocked(scenario):
    block = context_manager(scenario, scenario.name)

    async def use():
        async with block:
            pass

    for patch, arguments in patches_of(block, "__aexit__"):
        with mock.patch.object(type(block), "__aenter__", mock.AsyncMock()), patch as mocked:
            asyncio.run(use())
        mocked.assert_called_once_with(*arguments)
