"""Drivers that let sync and asyncio locks share one generator-based algorithm."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any

__all__ = ["CallGenerator", "await_calls", "run_calls"]

type CallGenerator = Generator[Callable[[], Any], Any, Any]
"""A generator that yields callables. A thread calls each one; a task also awaits the result."""


def run_calls[T](calls: Generator[Callable[[], Any], Any, T]) -> T:
    """Call each function that the generator yields, send the result back, and return its final value."""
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


async def await_calls[T](calls: Generator[Callable[[], Any], Any, T]) -> T:
    """Like `run_calls`, but await the result of each function that the generator yields."""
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
