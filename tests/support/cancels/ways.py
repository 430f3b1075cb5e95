"""How a call is cancelled."""

from __future__ import annotations

import asyncio
from asyncio import CancelledError
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from tests.support.cancels.moments import Aim, do_nothing
from tests.support.clients import SLACK
from tests.support.event_loops import this_task

BOUND: Final = 2.0 * SLACK
"""Seconds that a step may take, even on a busy machine."""


class Boom(Exception):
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


async def _by_cancel(call: Call, aim: Aim) -> Outcome:
    task = this_task()
    aim.strike = task.cancel
    aim.begin()
    try:
        value = await call()
    except CancelledError:
        assert task.uncancel() == 0
        assert aim.struck
        return Outcome(False)
    if aim.struck:  # the call awaited nothing, so the next await is cancelled
        assert not aim.futures, "the cancellation was swallowed"
        with suppress(CancelledError):
            await asyncio.sleep(0)
        task.uncancel()
    return Outcome(True, value)


async def _by_timeout(call: Call, aim: Aim) -> Outcome:
    loop = asyncio.get_running_loop()
    outcome: Outcome | None = None
    limit = asyncio.timeout(None)
    aim.strike = lambda: limit.reschedule(loop.time() - 1)
    try:
        async with limit:
            aim.begin()
            value = await call()
            assert not limit.expired(), "the cancellation was swallowed"
            aim.end()
            limit.reschedule(None)
            outcome = Outcome(True, value)
    except TimeoutError:
        assert limit.expired()
        assert outcome is None
        return Outcome(False)
    assert outcome is not None
    return outcome


async def _by_wait_for(call: Call, aim: Aim) -> Outcome:
    task = this_task()
    by_time = aim.moment == "time"
    aim.strike = do_nothing if by_time else task.cancel
    aim.begin()
    try:
        return Outcome(True, await asyncio.wait_for(call(), aim.seconds if by_time else 10 * BOUND))
    except TimeoutError:
        aim.struck, aim.sent = True, aim._flushed
        return Outcome(False)
    except CancelledError:
        assert aim.struck
        return Outcome(False)
    finally:
        if not by_time and aim.struck:
            task.uncancel()  # on Python 3.11, wait_for swallows the cancellation if the call is done


async def _by_group(call: Call, aim: Aim) -> Outcome:
    fails = asyncio.get_running_loop().create_future()

    def fail() -> None:
        if not fails.done():
            fails.set_result(None)

    aim.strike = fail

    async def sibling() -> None:
        await fails
        raise Boom

    try:
        async with asyncio.TaskGroup() as group:
            aim.begin()
            task = group.create_task(call())
            failing = group.create_task(sibling())
            task.add_done_callback(aim.end)
            task.add_done_callback(lambda _: failing.cancel())
    except* Boom:
        pass
    return Outcome(False) if task.cancelled() else Outcome(True, task.result())


BY_WAY: Final = {"cancel": _by_cancel, "timeout": _by_timeout, "wait_for": _by_wait_for, "group": _by_group}
