"""Locks work when a task re-enters its running event loop. The tests imitate what `nest_asyncio` does."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

import redbolt.asyncio
from redbolt.local import LocalNode
from tests.support.clients import SLACK, raw
from tests.support.lock_uses import enter_and_exit_async

NAMES = [f"name {number}" for number in range(5)]


def run_inside[T](awaitable: Coroutine[Any, Any, T]) -> T:
    """Re-enter the running event loop from inside a task, and run it until the awaitable is done."""
    loop: Any = asyncio.get_running_loop()
    tasks: Any = asyncio.tasks
    outer = asyncio.current_task()
    left = len(loop._ready)  # the outer loop iteration still expects this many callbacks
    inner = loop.create_task(awaitable)
    tasks._leave_task(loop, outer)
    try:
        while not inner.done():
            loop._run_once()
    finally:
        tasks._enter_task(loop, outer)
        while len(loop._ready) < left:
            loop.call_soon(lambda: None)
    return inner.result()


def run[T](work: Coroutine[Any, Any, T]) -> tuple[T, list[str]]:
    """Return the result, and the errors that the loop reports."""
    loop_errors: list[str] = []

    async def main() -> T:
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: loop_errors.append(f"{context['message']}: {context.get('exception')}")
        )
        return await asyncio.wait_for(work, 30 * SLACK)

    return asyncio.run(main()), loop_errors


@pytest.fixture
def make(engine_kind: str, valkey: LocalNode) -> Any:
    def lock(name: str) -> redbolt.asyncio.Lock:
        return redbolt.asyncio.Lock(valkey.url, name, 10, engine=engine_kind, node_timeout=5 * SLACK)

    return lock


def test_task_holding_a_lock_can_use_another_lock_in_a_nested_loop(make, valkey: LocalNode) -> None:
    async def work() -> list[bool]:
        found = []
        for name in NAMES:
            async with make(name):
                found.append(run_inside(enter_and_exit_async(make("inner"))))
        return found

    assert run(work()) == ([True] * len(NAMES), [])
    assert raw(valkey, "DBSIZE") == 0


def test_tasks_woken_by_the_same_replies_continue_inside_a_nested_loop(make, valkey: LocalNode) -> None:
    """The first task runs the loop until all others are done."""
    done: set[str] = set()

    async def wait_for_others() -> bool:
        while len(done) < len(NAMES) - 1:
            await asyncio.sleep(0.001)
        return True

    async def hold(name: str) -> None:
        async with make(name):
            if name == NAMES[0]:
                assert run_inside(wait_for_others())
        done.add(name)

    async def work() -> None:
        await enter_and_exit_async(make("connected"))
        await asyncio.gather(*map(hold, NAMES))

    assert run(work()) == (None, [])
    assert done == set(NAMES)
    assert raw(valkey, "DBSIZE") == 0


def test_locks_work_in_deeply_nested_loops(make, valkey: LocalNode) -> None:
    async def deeper(level: int) -> int:
        async with make(f"level {level}"):
            return run_inside(deeper(level - 1)) + 1 if level else 0

    assert run(deeper(6)) == (6, [])
    assert raw(valkey, "DBSIZE") == 0
