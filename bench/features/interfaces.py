"""Runs the same benchmark code with blocking calls and with asyncio.

Code with several calls is a generator. It yields what each call returns, and gets back the call's result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from contextlib import suppress
from typing import Any

import redis
import redis.asyncio

import redbolt
import redbolt.asyncio
from bench.usage.callers import Call, Caller, TaskCallers, ThreadCallers

__all__ = ["Awaiting", "Blocking", "Interface", "Steps"]

type Steps = Generator[Any, Any]


class Blocking:
    """The interface for threads, which are greenlets under gevent."""

    api: Any = redbolt
    client: Callable[[str], Any] = staticmethod(redis.Redis.from_url)

    def run(self, steps: Steps) -> None:
        result = None
        with suppress(StopIteration):
            while True:
                result = steps.send(result)

    def set_up(self, steps: Steps) -> None:
        self.run(steps)

    def block(self, context: Any, body: Callable[[Any], object] = id) -> None:
        """Run ``body`` in a ``with`` block. The default is a cheap call without any effect."""
        with context as entered:
            body(entered)

    def returning(self, result: object) -> Callable[[int], object]:
        """Return a function for a decorator. Its argument is called ``number``."""
        return lambda number: result

    def row(self, name: str, call: Call, callers: int) -> Caller:
        return Caller(name, call) if callers == 1 else ThreadCallers(name, call, callers)


class Awaiting:
    """The interface for the tasks of one event loop."""

    api: Any = redbolt.asyncio
    client: Callable[[str], Any] = staticmethod(redis.asyncio.Redis.from_url)

    def __init__(self, loop: asyncio.Runner) -> None:
        self._loop = loop

    async def run(self, steps: Steps) -> None:
        result = None
        with suppress(StopIteration):
            while True:
                result = await steps.send(result)

    def set_up(self, steps: Steps) -> None:
        self._loop.run(self.run(steps))

    async def block(self, context: Any, body: Callable[[Any], object] = id) -> None:
        async with context as entered:
            body(entered)

    def returning(self, result: object) -> Callable[[int], object]:
        async def function(number: int) -> object:
            return result

        return function

    def row(self, name: str, call: Call, callers: int) -> Caller:
        return TaskCallers(name, call, callers, self._loop)


type Interface = Blocking | Awaiting
