"""Runs each operation for which the native engine allocates memory a few times; a sanitizer reports leaks."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import threading

import redbolt
import redbolt.asyncio
from redbolt import LockError, ReentrantLock
from redbolt._redis.engine import registry
from redbolt.local import LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.programs import main
from tests.support.programs.lock_factories import lock_on
from tests.support.proxy import FaultProxy

ROUNDS = 30


def use(urls: list[str], name: str) -> None:
    """Acquire locks with and without renewal while other threads want them; extend and release them."""
    for number in range(ROUNDS):
        lock = lock_on(urls, "native", name, 0.5 * SLACK, renew=number % 2 == 0, sleep=0.01)
        with contextlib.suppress(LockError):
            if lock.acquire(blocking_timeout=0.3):
                lock.extend(1)
                lock.owned()
                lock.release()


async def use_in_tasks(urls: list[str]) -> None:
    async def use_lock(number: int) -> None:
        lock = redbolt.asyncio.RedLock(urls, f"tasks {number % 3}", 1, engine="native")
        with contextlib.suppress(LockError, TimeoutError):
            async with asyncio.timeout(0.05 * (number % 5 + 1)), lock:
                await asyncio.sleep(0.01)

    for _ in range(ROUNDS):
        await asyncio.gather(*[use_lock(number) for number in range(6)])


def use_all() -> None:
    with LocalNodes(3) as nodes, FaultProxy(nodes[0]) as proxy:
        urls = [proxy.url, nodes[1].url, nodes[2].url]
        for fault in (
            lambda: None,
            proxy.blackhole,
            proxy.reset_connections,
            proxy.refuse,
            proxy.clear_faults,
        ):
            fault()
            threads = [
                threading.Thread(target=use, args=(urls, f"name {number // 2}")) for number in range(4)
            ]
            for thread in threads:
                thread.start()
            asyncio.run(use_in_tasks(urls))
            for thread in threads:
                thread.join()
            with (
                contextlib.suppress(LockError),
                ReentrantLock(nodes[1].url, "again", engine="native") as lock,
            ):
                with lock:
                    raw(nodes[1], "SCRIPT", "FLUSH")
            redbolt.close()


def everything() -> None:
    use_all()
    eventually(all_engines_freed, 10, "all engines are freed")


def all_engines_freed() -> bool:
    """Whether all engines are freed. The sanitizer reports one that lives until the end as a leak."""
    gc.collect()
    return not list(registry._all_engines)


if __name__ == "__main__":
    main({"everything": everything})
