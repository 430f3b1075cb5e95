"""The cancellation modes: `Task.cancel`, `asyncio.timeout`, `asyncio.wait_for` and a failing task group."""

from __future__ import annotations

import asyncio
from asyncio import CancelledError
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from tests.support.cancels.triggers import CancelTrigger, do_nothing
from tests.support.clients import SLACK
from tests.support.event_loops import this_task

STEP_TIMEOUT: Final = 2.0 * SLACK
"""Seconds that a step may take, even on a busy machine."""


class SiblingFailed(Exception):
    """The exception that makes a task group fail."""


@dataclass
class Outcome:
    """How a call ended.

    Attributes:
        done: whether it returned a value; else it was cancelled.
        begun: whether it reached its first await.
    """

    done: bool
    value: Any = None
    begun: bool = False


Call = Callable[[], Coroutine[Any, Any, Any]]


async def _by_cancel(call: Call, trigger: CancelTrigger) -> Outcome:
    task = this_task()
    trigger.cancel = task.cancel
    trigger.begin()
    try:
        value = await call()
    except CancelledError:
        assert task.uncancel() == 0
        assert trigger.has_fired
        return Outcome(False)
    if trigger.has_fired:  # the call awaited nothing, so the next await is cancelled
        assert not trigger.futures, "the cancellation was swallowed"
        with suppress(CancelledError):
            await asyncio.sleep(0)
        task.uncancel()
    return Outcome(True, value)


async def _by_timeout(call: Call, trigger: CancelTrigger) -> Outcome:
    loop = asyncio.get_running_loop()
    outcome: Outcome | None = None
    timeout = asyncio.timeout(None)
    trigger.cancel = lambda: timeout.reschedule(loop.time() - 1)
    try:
        async with timeout:
            trigger.begin()
            value = await call()
            assert not timeout.expired(), "the cancellation was swallowed"
            trigger.end()
            timeout.reschedule(None)
            outcome = Outcome(True, value)
    except TimeoutError:
        assert timeout.expired()
        assert outcome is None
        return Outcome(False)
    assert outcome is not None
    return outcome


async def _by_wait_for(call: Call, trigger: CancelTrigger) -> Outcome:
    task = this_task()
    by_time = trigger.moment == "time"
    trigger.cancel = do_nothing if by_time else task.cancel
    trigger.begin()
    try:
        return Outcome(
            True, await asyncio.wait_for(call(), trigger.seconds if by_time else 10 * STEP_TIMEOUT)
        )
    except TimeoutError:
        trigger.has_fired, trigger.sent = True, trigger._flushed
        return Outcome(False)
    except CancelledError:
        assert trigger.has_fired
        return Outcome(False)
    finally:
        if not by_time and trigger.has_fired:
            task.uncancel()


async def _by_group(call: Call, trigger: CancelTrigger) -> Outcome:
    fails = asyncio.get_running_loop().create_future()

    def fail() -> None:
        if not fails.done():
            fails.set_result(None)

    trigger.cancel = fail

    async def sibling() -> None:
        await fails
        raise SiblingFailed

    try:
        async with asyncio.TaskGroup() as group:
            trigger.begin()
            task = group.create_task(call())
            failing = group.create_task(sibling())
            task.add_done_callback(trigger.end)
            task.add_done_callback(lambda _: failing.cancel())
    except* SiblingFailed:
        pass
    return Outcome(False) if task.cancelled() else Outcome(True, task.result())


CANCEL_FUNCTIONS: Final = {
    "cancel": _by_cancel,
    "timeout": _by_timeout,
    "wait_for": _by_wait_for,
    "group": _by_group,
}
