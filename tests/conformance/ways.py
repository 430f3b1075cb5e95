"""The ways to enter and leave a lock, each for threads and for tasks. They call ``body`` in between."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from types import FunctionType
from typing import NamedTuple


def statement(visit, body):
    with visit.manager() as entered:
        body(entered)


async def async_statement(visit, body):
    async with visit.manager() as entered:
        await body(entered)


def exit_stack(visit, body):
    with ExitStack() as stack:
        body(stack.enter_context(visit.manager()))


async def async_exit_stack(visit, body):
    async with AsyncExitStack() as stack:
        await body(await stack.enter_async_context(visit.manager()))


def generator(visit, body):
    """As a web framework runs a dependency: one thread begins the block, and another one ends it."""

    def dependency():
        with visit.manager() as entered:
            yield entered

    steps = dependency()
    entered = next(steps)
    try:
        body(entered)
    finally:
        with ThreadPoolExecutor(1) as other:
            other.submit(next, steps, None).result()


async def async_generator(visit, body):
    async def dependency():
        async with visit.manager() as entered:
            yield entered

    steps = dependency()
    entered = await anext(steps)
    try:
        await body(entered)
    finally:
        await asyncio.ensure_future(anext(steps, None))


def decorator(visit, body):
    return visit.decorated()(visit.name, body)


def calls(visit, body):
    lock = visit.manager()
    assert lock.acquire()
    try:
        body(lock)
    finally:
        lock.release()


async def async_calls(visit, body):
    lock = visit.manager()
    assert await lock.acquire()
    try:
        await body(lock)
    finally:
        await lock.release()


async def guard(visit, body):
    lock = visit.manager()
    async with lock.guard():
        await body(lock)


async def guard_in_block(visit, body):
    async with visit.manager() as lock, lock.guard():
        await body(lock)


class Way(NamedTuple):
    threads: Callable
    tasks: Callable
    needs: str = "locks"
    fits: Callable = lambda lock_type: True

    def with_larger_frames(self, slots):
        """The same way with other frame sizes, so that other addresses of freed frames are used again."""

        def larger(code):
            return FunctionType(code.replace(co_stacksize=code.co_stacksize + slots), globals())

        return self._replace(threads=larger(self.threads.__code__), tasks=larger(self.tasks.__code__))


STATEMENT = Way(statement, async_statement)
EXIT_STACK = Way(exit_stack, async_exit_stack)
DECORATOR = Way(decorator, decorator, "decorator", lambda lock_type: lock_type.make is None)
GUARDS = [Way(None, guard), Way(None, guard_in_block)]
WAYS = [
    STATEMENT,
    EXIT_STACK,
    # As in redis-py, the token of a compat lock belongs to the thread.
    Way(generator, async_generator, "moved blocks", lambda lock_type: lock_type.name != "compat"),
    DECORATOR,
    Way(calls, async_calls, fits=lambda lock_type: lock_type.block is None),
]


# ---- generators whose steps each run in a new task, as in LangChain's astream ----


def in_new_tasks(stream):
    """Turn a generator function into a way for tasks."""

    async def run(visit, body):
        steps = stream(visit, body)
        while await asyncio.ensure_future(anext(steps, False)):
            pass

    run.__name__ = stream.__name__
    return run


async def statement_in_stream(visit, body):
    async with visit.manager() as entered:
        yield True
        await body(entered)
        yield True


async def calls_in_stream(visit, body):
    lock = visit.manager()
    assert await asyncio.wait_for(lock.acquire(), 100)
    try:
        yield True
        await body(lock)
        yield True
    finally:
        await lock.release()


async def context_manager_in_stream(visit, body):
    async def acquire(lock):
        assert await lock.acquire()

    @asynccontextmanager
    async def locked(lock):
        await acquire(lock)
        try:
            yield lock
        finally:
            await lock.release()

    async with AsyncExitStack() as stack:
        lock = await stack.enter_async_context(locked(visit.manager()))
        yield True
        await body(lock)
        yield True


async def guard_in_stream(visit, body):
    lock = visit.manager()
    async with lock.guard():
        yield True
        await body(lock)
        yield True


STREAMS = [
    Way(None, in_new_tasks(statement_in_stream)),
    Way(None, in_new_tasks(calls_in_stream), fits=lambda lock_type: lock_type.block is None),
    Way(None, in_new_tasks(context_manager_in_stream), fits=lambda lock_type: lock_type.block is None),
]
GUARDED_STREAM = Way(None, in_new_tasks(guard_in_stream))
