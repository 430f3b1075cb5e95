"""A thread and a task with the same methods, so that one row of the table describes both."""

import asyncio
import threading
import time

import redis
import redis.asyncio

import redbolt
import redbolt.asyncio
from redbolt.compat import redis_py

HOLD = 0.002  # seconds; a caller also pauses for this long between its calls
TIMEOUT = 60  # seconds; no request times out on a slow machine, which would replace its connection


class Caller:
    """What a row needs to use a lock.

    Attributes:
        index: the caller's number in the fleet.
        locks: `redbolt` or `redbolt.asyncio`.
        client: a redis-py client for the first of the ``urls``.
    """

    def __init__(self, index, urls, client, progress):
        self.index = index
        self.urls = urls
        self.client = client
        self.progress = progress

    def new(self, kind, *arguments, **options):
        """Create a lock with the name that the whole fleet uses."""
        servers = self.urls if len(self.urls) > 1 else self.urls[0]
        return getattr(self.locks, kind)(servers, "name", *arguments, node_timeout=TIMEOUT, **options)


class ThreadCaller(Caller):
    """A thread, or a greenlet after monkey-patching."""

    locks = redbolt
    client_class = redis.Redis
    compat_class = redis_py.Lock

    @staticmethod
    def run_all(callers, call):
        for caller in callers[1:]:
            threading.Thread(target=caller.repeat, args=(call,)).start()
        callers[0].repeat(call)

    def repeat(self, call):
        while True:
            self.progress.note_wait(self.index)
            call(self)
            self.progress.note_acquire(self.index)
            time.sleep(HOLD)

    def hold(self):
        time.sleep(HOLD)

    def within(self, block):
        with block:
            self.hold()

    def between(self, acquire, release):
        """Hold a lock that has no ``with`` statement. ``release`` gets the result of ``acquire``."""
        result = acquire()
        assert result
        self.hold()
        release(result)

    def lead(self, candidate):
        with candidate:
            assert candidate.wait()
            self.hold()


class TaskCaller(Caller):
    """An asyncio task. Its methods are those of `ThreadCaller`."""

    locks = redbolt.asyncio
    client_class = redis.asyncio.Redis
    compat_class = redis_py.AsyncLock

    @staticmethod
    def run_all(callers, call):
        async def main():
            await asyncio.gather(*(caller.repeat(call) for caller in callers))

        asyncio.run(main())

    async def repeat(self, call):
        while True:
            self.progress.note_wait(self.index)
            await call(self)
            self.progress.note_acquire(self.index)
            await asyncio.sleep(HOLD)

    async def hold(self):
        await asyncio.sleep(HOLD)

    async def within(self, block):
        async with block:
            await self.hold()

    async def between(self, acquire, release):
        result = await acquire()
        assert result
        await self.hold()
        await release(result)

    async def lead(self, candidate):
        async with candidate:
            assert await candidate.wait()
            await self.hold()


CALLERS = {"threads": ThreadCaller, "greenlets": ThreadCaller, "tasks": TaskCaller}
