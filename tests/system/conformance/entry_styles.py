"""The styles of entering and leaving a lock, for threads and for tasks. Each calls ``body`` in between."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from types import FunctionType
from typing import NamedTuple


def statement(hold, body):
    with hold.manager() as entered:
        body(entered)


async def async_statement(hold, body):
    async with hold.manager() as entered:
        await body(entered)


def exit_stack(hold, body):
    with ExitStack() as stack:
        body(stack.enter_context(hold.manager()))


async def async_exit_stack(hold, body):
    async with AsyncExitStack() as stack:
        await body(await stack.enter_async_context(hold.manager()))


def generator(hold, body):
    """Enter the block in one thread and exit it in another, as a web framework does with a dependency."""

    def dependency():
        with hold.manager() as entered:
            yield entered

    steps = dependency()
    entered = next(steps)
    try:
        body(entered)
    finally:
        with ThreadPoolExecutor(1) as other:
            other.submit(next, steps, None).result()


async def async_generator(hold, body):
    async def dependency():
        async with hold.manager() as entered:
            yield entered

    steps = dependency()
    entered = await anext(steps)
    try:
        await body(entered)
    finally:
        await asyncio.ensure_future(anext(steps, None))


def decorator(hold, body):
    return hold.decorated_function()(hold.name, body)


def acquire_release(hold, body):
    lock = hold.manager()
    assert lock.acquire()
    try:
        body(lock)
    finally:
        lock.release()


async def async_acquire_release(hold, body):
    lock = hold.manager()
    assert await lock.acquire()
    try:
        await body(lock)
    finally:
        await lock.release()


async def guard(hold, body):
    lock = hold.manager()
    async with lock.guard():
        await body(lock)


async def guard_in_block(hold, body):
    async with hold.manager() as lock, lock.guard():
        await body(lock)


class EntryStyle(NamedTuple):
    threads: Callable
    tasks: Callable
    needs: str = "locks"
    applies_to: Callable = lambda lock_type: True

    def with_larger_frames(self, slots):
        """Return a copy of this style with larger stack frames, which changes how frame addresses
        get reused.
        """

        def larger(code):
            return FunctionType(code.replace(co_stacksize=code.co_stacksize + slots), globals())

        return self._replace(threads=larger(self.threads.__code__), tasks=larger(self.tasks.__code__))


WITH_STATEMENT = EntryStyle(statement, async_statement)
EXIT_STACK = EntryStyle(exit_stack, async_exit_stack)
DECORATOR = EntryStyle(decorator, decorator, "decorator", lambda lock_type: lock_type.make is None)
GUARDS = [EntryStyle(None, guard), EntryStyle(None, guard_in_block)]
ENTRY_STYLES = [
    WITH_STATEMENT,
    EXIT_STACK,
    # As in redis-py, the token of a compat lock belongs to the thread.
    EntryStyle(generator, async_generator, "moved blocks", lambda lock_type: lock_type.name != "compat"),
    DECORATOR,
    EntryStyle(acquire_release, async_acquire_release, applies_to=lambda lock_type: lock_type.block is None),
]


# ---- generators whose steps each run in a new task, as in LangChain's astream ----


def in_new_tasks(stream):
    """Return an entry style that runs each step of the async generator ``stream`` in a new task."""

    async def run(hold, body):
        steps = stream(hold, body)
        while await asyncio.ensure_future(anext(steps, False)):
            pass

    run.__name__ = stream.__name__
    return run


async def statement_in_stream(hold, body):
    async with hold.manager() as entered:
        yield True
        await body(entered)
        yield True


async def acquire_release_in_stream(hold, body):
    lock = hold.manager()
    assert await asyncio.wait_for(lock.acquire(), 100)
    try:
        yield True
        await body(lock)
        yield True
    finally:
        await lock.release()


async def context_manager_in_stream(hold, body):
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
        lock = await stack.enter_async_context(locked(hold.manager()))
        yield True
        await body(lock)
        yield True


async def guard_in_stream(hold, body):
    lock = hold.manager()
    async with lock.guard():
        yield True
        await body(lock)
        yield True


STREAMS = [
    EntryStyle(None, in_new_tasks(statement_in_stream)),
    EntryStyle(
        None, in_new_tasks(acquire_release_in_stream), applies_to=lambda lock_type: lock_type.block is None
    ),
    EntryStyle(
        None, in_new_tasks(context_manager_in_stream), applies_to=lambda lock_type: lock_type.block is None
    ),
]
GUARDED_STREAM = EntryStyle(None, in_new_tasks(guard_in_stream))
