"""Benchmark rows that call a function repeatedly from threads or tasks, passing a unique number each time."""

from __future__ import annotations

import asyncio
from array import array
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from itertools import chain, count
from queue import SimpleQueue
from time import perf_counter_ns
from typing import Any

from bench.harness.runner import Slice

__all__ = ["CALL_COUNTER", "Call", "Caller", "TaskCallers", "ThreadCallers"]

Call = Callable[[int], Any]
CALL_COUNTER = count(10_000_000)
"""The counter that numbers the calls. All rows share it, so that no lock name is used twice."""
MIN_CALLS_PER_CALLER = 3
"""A slice continues until callers have started this many calls on average, to make starvation visible."""


class _MeasurementPeriod:
    """One timed measurement period (a slice). All callers share its deadline."""

    def __init__(self, seconds: float, limit: int, callers: int) -> None:
        self._limit = limit
        self._min_call_number = next(CALL_COUNTER) + MIN_CALLS_PER_CALLER * callers
        self.begin_ns = perf_counter_ns()
        self._end_ns = self.begin_ns + int(seconds * 1e9)

    def _numbers(self) -> Iterator[int]:
        for _, number in zip(range(self._limit), CALL_COUNTER, strict=False):
            if number > self._min_call_number and perf_counter_ns() >= self._end_ns:
                return
            yield number

    def repeat(self, call: Call) -> list[int]:
        took_ns = []
        for number in self._numbers():
            start = perf_counter_ns()
            call(number)
            took_ns.append(perf_counter_ns() - start)
        return took_ns

    async def repeat_async(self, call: Callable[[int], Awaitable[object]]) -> list[int]:
        took_ns = []
        for number in self._numbers():
            start = perf_counter_ns()
            await call(number)
            took_ns.append(perf_counter_ns() - start)
        return took_ns


class Caller:
    """Repeats a call in this thread.

    Attributes:
        slice_context: makes the context in which each slice runs. It is not timed.
        starved: for each slice, the number of callers that made no second call. The first call proves
            nothing, because even a starved call completes once the other callers stop.
    """

    def __init__(self, name: str, call: Call, callers: int = 1) -> None:
        self.name, self.call, self.callers = name, call, callers
        self.slice_context: Callable[[], AbstractContextManager[object]] = nullcontext
        self.starved: list[int] = []

    def run(self, seconds: float, limit: int) -> Slice:
        """Repeat the call for ``seconds``, at most ``limit`` times in each caller."""
        with self.slice_context():
            period, times_by_caller = self._repeat(lambda: _MeasurementPeriod(seconds, limit, self.callers))
            elapsed_ns = perf_counter_ns() - period.begin_ns
        self.starved.append(sum(len(calls) < min(2, limit) for calls in times_by_caller))
        took_ns = array("q", chain.from_iterable(times_by_caller))
        return Slice(took_ns, len(took_ns) / elapsed_ns * 1e9)

    def _repeat(self, begin: Callable[[], _MeasurementPeriod]) -> tuple[_MeasurementPeriod, list[list[int]]]:
        period = begin()
        return period, [period.repeat(self.call)]

    def close(self) -> None:
        """Do nothing: the table owns the connections."""


class ThreadCallers(Caller):
    """Repeats a call in threads that live as long as the row."""

    def __init__(self, name: str, call: Call, callers: int) -> None:
        super().__init__(name, call, callers)
        self._pool = ThreadPoolExecutor(callers)

    def _repeat(self, begin: Callable[[], _MeasurementPeriod]) -> tuple[_MeasurementPeriod, list[list[int]]]:
        # A Barrier would wake the threads one by one, and the running threads would delay the rest.
        gates: list[SimpleQueue[_MeasurementPeriod]] = [SimpleQueue() for _ in range(self.callers)]
        ready: SimpleQueue[None] = SimpleQueue()

        def work(gate: SimpleQueue[_MeasurementPeriod]) -> list[int]:
            ready.put(None)
            return gate.get().repeat(self.call)

        try:
            futures = [self._pool.submit(work, gate) for gate in gates]
            for _ in gates:
                ready.get()
        finally:
            period = begin()
            for gate in gates:
                gate.put(period)
        for future in futures:
            future.exception()  # wait for all threads to finish before raising any error
        return period, [future.result() for future in futures]

    def close(self) -> None:
        self._pool.shutdown()


class TaskCallers(Caller):
    """Repeats an awaited call in tasks."""

    def __init__(self, name: str, call: Call, callers: int, loop: asyncio.Runner) -> None:
        super().__init__(name, call, callers)
        self._loop = loop

    def _repeat(self, begin: Callable[[], _MeasurementPeriod]) -> tuple[_MeasurementPeriod, list[list[int]]]:
        async def work() -> list[list[int]]:
            tasks = [asyncio.create_task(period.repeat_async(self.call)) for _ in range(self.callers)]
            # Wait for all tasks before raising any error. Unlike `wait`, this passes a cancellation on.
            await asyncio.gather(*tasks, return_exceptions=True)
            return await asyncio.gather(*tasks)

        period = begin()
        return period, self._loop.run(work())
