"""Programs that exit right after a release with ``confirm_release=False``."""

import asyncio
import multiprocessing
import time

import redbolt
import redbolt.asyncio
from tests.support.programs import main


def threads(url, engine):
    with redbolt.Lock(url, "name", engine=engine, confirm_release=False):
        pass


def tasks(url, engine):
    async def block():
        async with redbolt.asyncio.Lock(url, "name", engine=engine, confirm_release=False):
            pass

    asyncio.run(block())


def children(url, engine):
    """Run children that end by `os._exit`. If one leaves its key behind, the next cannot get the lock."""

    def block():
        for name in "first", "name":  # the first release waits for a thread to start, so it is never lost
            with redbolt.Lock(url, name, 600, engine=engine, confirm_release=False, blocking_timeout=10):
                time.sleep(0.01)

    for _ in range(20):
        child = multiprocessing.get_context("fork").Process(target=block)
        child.start()
        child.join()
        assert child.exitcode == 0


if __name__ == "__main__":
    main({"threads": threads, "tasks": tasks, "children": children})
