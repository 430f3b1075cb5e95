"""Drivers that let sync and asyncio locks share one generator-based algorithm."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, TypeAlias, TypeVar

__all__ = ["Calls", "await_calls", "make_calls"]

T = TypeVar("T")
Calls: TypeAlias = Generator[Callable[[], Any], Any, Any]
"""A generator that yields callables. A thread calls each one; a task also awaits the result."""


def make_calls(calls: Generator[Callable[[], Any], Any, T]) -> T:
    """Make the calls of an algorithm in this thread, and return its result."""
    try:
        call = next(calls)
        while True:
            try:
                result = call()
            except BaseException as error:
                call = calls.throw(error)
            else:
                call = calls.send(result)
    except StopIteration as end:
        outcome: T = end.value
        return outcome


async def await_calls(calls: Generator[Callable[[], Any], Any, T]) -> T:
    """Await the calls of an algorithm, and return its result."""
    try:
        call = next(calls)
        while True:
            try:
                result = await call()
            except BaseException as error:
                call = calls.throw(error)
            else:
                call = calls.send(result)
    except StopIteration as end:
        outcome: T = end.value
        return outcome
