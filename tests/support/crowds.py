"""Many tasks that use locks at once, and the threads that this takes."""

import asyncio
import threading


class Crowd:
    """Runs tasks, and notes the highest number of further threads in ``threads``."""

    def __init__(self):
        self._before = set(threading.enumerate())
        self.threads = 0

    def count(self):
        self.threads = max(self.threads, len(set(threading.enumerate()) - self._before))

    async def gather(self, calls):
        """The results of the calls. The first error is raised."""
        together = asyncio.gather(*calls)
        while not together.done():
            self.count()
            await asyncio.wait([together], timeout=0.02)
        return together.result()

    async def pass_through(self, make_lock, names):
        """A task for each name holds its lock for a moment. Returns their fences in the order of entry."""
        inside = set()
        fences = []

        async def visit(name):
            async with make_lock(name) as lock:
                assert name not in inside
                inside.add(name)
                fences.append(lock.fence)
                assert await lock.owned()
                inside.remove(name)

        await self.gather(map(visit, names))
        return fences

    async def wait_for_held(self, make_lock, names):
        """A task waits for each name, while another holds them all. That one lets half of them in, and the
        others are cancelled. Returns how many have entered.
        """

        async def visit(name):
            async with make_lock(name):
                return 1

        async def hold():
            held = [make_lock(name) for name in names]
            for lock in held:
                assert await lock.acquire()
            waiters = [asyncio.ensure_future(visit(name)) for name in names]
            assert not await make_lock(names[0]).acquire(blocking=False)  # it is served after them

            for waiter in waiters[::2]:
                waiter.cancel()
            for lock in held:
                await lock.release()
            await asyncio.wait(waiters)
            return sum(waiter.result() for waiter in waiters if not waiter.cancelled())

        [entered] = await self.gather([hold()])
        return entered
