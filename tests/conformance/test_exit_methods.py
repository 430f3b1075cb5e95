"""Outside a ``with`` statement, ``__exit__`` and ``__aexit__`` are ordinary methods."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from unittest import mock

import pytest

from redbolt._holders.with_statements import WatchedExit
from tests.conformance.cases import rule
from tests.conformance.test_block_ends import NO_ERROR, has_no_client, manager


@pytest.fixture(autouse=True)
def _binding_of_the_engine(scene, engine_kind, monkeypatch):
    """The first native lock of the test process has replaced the pure version for all locks."""
    if engine_kind == "pure":
        monkeypatch.setattr(WatchedExit, "__get__", WatchedExit._bind)


@rule(callers=["threads"])
def test_a_discarded_exit_releases_nothing(scene):
    block = manager(scene, scene.name)
    with ExitStack() as on_error:
        on_error.push(block.__exit__)
        block.__enter__()
        on_error.pop_all()

    with ThreadPoolExecutor(1) as rival:
        assert not rival.submit(scene.is_free).result()
    block.__exit__(*NO_ERROR)
    assert scene.is_free()


@rule(fits=has_no_client, callers=["tasks"])
def test_a_discarded_exit_releases_nothing_when_its_task_ends(scene):
    block = manager(scene, scene.name)

    async def begin():
        async with AsyncExitStack() as on_error:
            on_error.push_async_exit(block.__aexit__)
            await block.__aenter__()
            on_error.pop_all()

    asyncio.run(begin())
    assert not scene.is_free()


def patches_of(block, name):
    """Each way to mock a method, on the class that defines it."""
    owner = next(kind for kind in type(block).__mro__ if name in vars(kind))
    yield mock.patch.object(owner, name), NO_ERROR
    yield mock.patch.object(owner, name, autospec=True), (block, *NO_ERROR)


@rule(callers=["threads"])
def test_exit_can_be_mocked(scene):
    block = manager(scene, scene.name)
    for patch, arguments in patches_of(block, "__exit__"):
        with mock.patch.object(type(block), "__enter__"), patch as mocked, block:
            pass
        mocked.assert_called_once_with(*arguments)


@rule(callers=["tasks"])
def test_aexit_can_be_mocked(scene):
    block = manager(scene, scene.name)

    async def use():
        async with block:
            pass

    for patch, arguments in patches_of(block, "__aexit__"):
        with mock.patch.object(type(block), "__aenter__", mock.AsyncMock()), patch as mocked:
            asyncio.run(use())
        mocked.assert_called_once_with(*arguments)
