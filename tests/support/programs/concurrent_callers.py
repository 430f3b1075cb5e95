"""Threads, tasks or greenlets that use locks with default settings, together with those of other processes.

All processes append their events to one journal, which gives the events a total order.
"""

import asyncio
import logging
import os
import pkgutil
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import redis.asyncio

import redbolt.compat
from tests.support.clients import SLACK
from tests.support.programs import main
from tests.support.programs.greenlets import PATCH_FIRST, Greenlets

PROCESSES = 2
CALLERS_PER_PROCESS = 6
CALLERS = PROCESSES * CALLERS_PER_PROCESS
ROUNDS = 4
PAUSE = 0.005
# Each process that uses ZooKeeper with greenlets gets this advice once, on purpose.
HEARTBEAT_ADVICE = "the heartbeats to ZooKeeper are sent by a greenlet"


class Caller:
    """What one caller does. Its blocks yield pauses, which each library sleeps in its own way."""

    def __init__(self, folder, number):
        self._name = f"{os.getpid()}-{number}"
        self._prefix = folder.name
        self._journal = folder / "journal"
        self._counter = folder / "counter"

    def blocks(self):
        """Yield the name of each lock, and the block to run while holding it."""
        yield f"{self._prefix}:{self._name}", self._hold_own_lock()
        for _ in range(ROUNDS):
            self._record("asks")
            yield f"{self._prefix}:counter", self._increment()

    def _hold_own_lock(self):
        self._record("holds")
        yield from self._wait_for_all("holds")

    def _increment(self):
        self._record("enters")
        try:
            count = int(self._counter.read_text())
            yield from self._wait_for_all("asks")  # the first holder makes all other callers wait
            yield PAUSE
            self._counter.write_text(str(count + 1))
        finally:
            self._record("leaves")

    def _record(self, event):
        with self._journal.open("a") as journal:
            journal.write(f"{event} {self._name}\n")

    def _wait_for_all(self, event):
        deadline = time.monotonic() + 30 * SLACK
        while self._journal.read_text().count(event) < CALLERS:
            if time.monotonic() > deadline:
                raise TimeoutError(f"not every caller has recorded {event!r}")
            yield 4 * PAUSE


def redis_client(module, url):
    """A client of redis-py for the URL of a server, of sentinels or of a cluster."""
    parts = urlsplit(url)
    if parts.scheme.startswith("redis"):
        return module.Redis.from_url(url)

    tls = dict(parse_qsl(parts.query), ssl=True) if parts.scheme.endswith("s") else {}
    pairs = (address.split(":") for address in parts.netloc.split(","))
    addresses = [(host, int(port)) for host, port in pairs]
    if parts.scheme.startswith("cluster"):
        return module.RedisCluster(*addresses[0], **tls)
    return module.Sentinel(addresses, sentinel_kwargs=tls, **tls).master_for(parts.path.removeprefix("/"))


def run_caller(make_lock, caller):
    for name, block in caller.blocks():
        with make_lock(name):
            for pause in block:
                time.sleep(pause)


async def run_task(make_lock, caller):
    for name, block in caller.blocks():
        async with make_lock(name):
            for pause in block:
                await asyncio.sleep(pause)


def in_threads_or_greenlets(library, lock_type, address, callers):
    """Run the callers, and return one of their locks."""
    if lock_type == "install":
        make_lock = redis_client(redis, address).lock
    else:
        make_lock = partial(pkgutil.resolve_name(f"redbolt.{lock_type}"), address)

    run = partial(run_caller, make_lock)
    if library == "threads":
        with ThreadPoolExecutor(len(callers)) as pool:
            list(pool.map(run, callers))
    else:
        greenlets = Greenlets(library, PATCH_FIRST)
        for greenlet in [greenlets.spawn(run, caller) for caller in callers]:
            greenlets.wait(greenlet)
    return make_lock("unused")


async def in_tasks(lock_type, address, callers):
    """Run the callers, and return one of their locks."""
    async with AsyncExitStack() as stack:
        if lock_type == "install":
            client = await stack.enter_async_context(redis_client(redis.asyncio, address))
            if address.startswith("sentinel"):
                for sentinel in client.connection_pool.sentinel_manager.sentinels:
                    stack.push_async_callback(sentinel.aclose)
            make_lock = client.lock
        else:
            make_lock = partial(pkgutil.resolve_name(f"redbolt.asyncio.{lock_type}"), address)

        await asyncio.gather(*(run_task(make_lock, caller) for caller in callers))
        return make_lock("unused")


def count(library, lock_type, address, folder, reports_engine):
    """Run this process's callers. Return the name of their engine, if ``reports_engine``."""
    warnings.resetwarnings()  # shows all warnings, also those that were hidden for the import of eventlet
    # eventlet leaves the socket of a timed-out handshake to the garbage collector.
    warnings.filterwarnings("ignore", r"unclosed <.*GreenSSLSocket", ResourceWarning)
    logging.basicConfig(level=logging.WARNING)
    logging.getLogger("redbolt").addFilter(lambda record: HEARTBEAT_ADVICE not in record.getMessage())

    if lock_type == "install":
        redbolt.compat.install()

    callers = [Caller(Path(folder), number) for number in range(CALLERS_PER_PROCESS)]
    if library == "asyncio":
        lock = asyncio.run(in_tasks(lock_type, address, callers))
    else:
        lock = in_threads_or_greenlets(library, lock_type, address, callers)
    return {"engine": redbolt.engine(lock).name if reports_engine else None}


if __name__ == "__main__":
    main(globals())
