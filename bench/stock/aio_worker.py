"""One process of tasks for the stock of ``python -m bench --asyncio``: ``python -m bench.stock.aio_worker``.

It does what `bench.stock.worker` does and uses the same protocol, but its contenders are tasks of one event
loop. The option ``loop`` names the event loop.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import time
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from typing import Any, Protocol

from bench.harness.aio_locks import LIBRARIES, Holder, loop_factory
from bench.harness.contenders import WARM_UP, Library, Lines, Unfit
from bench.stock.worker import Job, Market, Tally, tries_and_grants

__all__ = ["Shelf", "contend", "main"]


class Shelf(Protocol):
    """Stores the stock."""

    async def left(self) -> int: ...
    async def put(self, left: int) -> None: ...


class _RedisShelf:
    """The stock in a key. Every library uses redis.asyncio for it."""

    def __init__(self, url: str, key: str) -> None:
        import redis.asyncio

        self._client = redis.asyncio.Redis.from_url(url)
        self.key = key

    async def left(self) -> int:
        value = await self._client.get(self.key)
        if not isinstance(value, bytes):
            raise RuntimeError(f"the stock is gone from the server: {value!r}")
        return int(value)

    async def put(self, left: int) -> None:
        await self._client.set(self.key, left)


async def granted(lock: Holder, library: Library[Holder]) -> bool:
    """Acquire once; return False if the library gave up."""
    try:
        return await lock.acquire(blocking=True)
    except library.unavailable:
        return False


async def warm_up(lock: Holder, library: Library[Holder]) -> None:
    """Open the connections with one cycle of an uncontended lock."""
    async with asyncio.timeout(WARM_UP):
        while not await granted(lock, library):
            pass
    try:
        await lock.release()
    except library.unreleased:
        pass


async def contend(lock: Holder, library: Library[Holder], shelf: Shelf, market: Market) -> Tally:
    """`bench.stock.worker.contend` as a task."""
    tally = Tally()
    clock = time.monotonic_ns
    asked_ns = clock()
    while market.open() and len(tally.sold_ns) < market.most:
        if not await granted(lock, library):
            tally.gave_up += 1
            continue
        waited_ns = clock() - asked_ns
        try:
            left = await shelf.left()
            if left > 0:
                await shelf.put(left - 1)
                tally.sold_ns.append(clock())
                tally.wait_ns.append(waited_ns)
            else:
                market.closed.set()
        finally:
            try:
                await lock.release()
            except library.unreleased:
                tally.unreleased += 1
        asked_ns = clock()
    return tally


Contend = Callable[[Any, Library[Holder], Any, Market], Coroutine[Any, Any, Tally]]


async def prepare(job: Job) -> tuple[Library[Holder], Shelf, list[Holder]]:
    """Create the locks and warm up on separate keys."""
    library = LIBRARIES[job.library](job.urls, job.options)
    shelf = _RedisShelf(job.urls[0], job.stock)

    async def one(number: int) -> Holder:
        await warm_up(library.lock(f"{job.key}:{number}"), library)
        await shelf.left()
        return library.lock(job.key)

    return library, shelf, await asyncio.gather(*map(one, range(job.contenders)))


async def sell(
    library: Library[Holder],
    shelf: Shelf,
    locks: list[Holder],
    market: Market,
    start_ns: int,
    contend: Contend = contend,
) -> list[Tally]:
    """Run all tasks from the given start time on."""
    await asyncio.sleep(max(0.0, (start_ns - time.monotonic_ns()) / 1e9))
    return await asyncio.gather(*(contend(lock, library, shelf, market) for lock in locks))


# ---- the process ----


def main(contend: Contend = contend) -> None:
    """Run the process. ``contend`` is what each of its tasks does."""
    lines = Lines()
    out = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # what a library prints goes to stderr

    def tell(what: dict[str, Any]) -> None:
        print(json.dumps(what), file=out, flush=True)

    job = Job(**json.loads(lines.next()))
    with ExitStack() as stack:
        try:
            runner = stack.enter_context(asyncio.Runner(loop_factory=loop_factory(job.options["loop"])))
            library, shelf, locks = runner.run(prepare(job))
        except (ImportError, Unfit) as error:
            tell({"missing": str(error)})
            return
        tell({"ready": True})
        start_ns = int(lines.next())
        market = Market(start_ns + int(job.seconds * 1e9), job.most)
        gc.collect()
        gc.disable()
        done = runner.run(sell(library, shelf, locks, market, start_ns, contend))
    tell(
        {
            "sales": [list(tally.sold_ns) for tally in done],
            "waits": [list(tally.wait_ns) for tally in done],
            "gave_up": sum(tally.gave_up for tally in done),
            "unreleased": sum(tally.unreleased for tally in done),
            "notes": sorted(library.notes),
            **tries_and_grants(locks),
        }
    )


if __name__ == "__main__":
    main()
