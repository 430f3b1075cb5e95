"""Runs many tasks that use locks concurrently, and counts the threads that they need."""

import asyncio
import threading


class ManyTasks:
    """Runs tasks, and records the peak number of additional threads in ``threads``."""

    def __init__(self):
        self._before = set(threading.enumerate())
        self.threads = 0

    def count(self):
        self.threads = max(self.threads, len(set(threading.enumerate()) - self._before))

    async def gather(self, calls):
        """Like `asyncio.gather`, but samples the thread count while the calls run."""
        gathered = asyncio.gather(*calls)
        while not gathered.done():
            self.count()
            await asyncio.wait([gathered], timeout=0.02)
        return gathered.result()

    async def pass_through(self, make_lock, names):
        """Hold each name's lock briefly, in one task per name. Return the fences in acquisition order."""
        held_names = set()
        fences = []

        async def use_lock(name):
            async with make_lock(name) as lock:
                assert name not in held_names
                held_names.add(name)
                fences.append(lock.fence)
                assert await lock.owned()
                held_names.remove(name)

        await self.gather(map(use_lock, names))
        return fences

    async def wait_for_held(self, make_lock, names):
        """Start a waiting task for each name while one task holds all locks. Cancel half of the waiters, then
        release the locks. Return how many waiters acquired their lock.
        """

        async def use_lock(name):
            async with make_lock(name):
                return 1

        async def hold():
            held = [make_lock(name) for name in names]
            for lock in held:
                assert await lock.acquire()
            waiters = [asyncio.ensure_future(use_lock(name)) for name in names]
            assert not await make_lock(names[0]).acquire(blocking=False)  # runs after the waiters' attempts

            for waiter in waiters[::2]:
                waiter.cancel()
            for lock in held:
                await lock.release()
            await asyncio.wait(waiters)
            return sum(waiter.result() for waiter in waiters if not waiter.cancelled())

        [entered] = await self.gather([hold()])
        return entered
