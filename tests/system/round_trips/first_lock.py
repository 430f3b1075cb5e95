"""A program that uses its first lock. Before and after that, it prints its PID and waits for an
input line.

Arguments: a URL, an engine, "threads" or "tasks", and "process" or "child".
"""

import asyncio
import os
import sys

import redbolt.asyncio

URL, ENGINE, API, ROLE = sys.argv[1:]


def use_lock(then):
    options = {"name": "first", "engine": ENGINE, "node_timeout": 30}

    async def in_task():
        async with redbolt.asyncio.Lock(URL, **options):
            pass
        then()

    if API == "tasks":
        asyncio.run(in_task())
    else:
        with redbolt.Lock(URL, **options):
            pass
        then()


def wait_for_test():
    print(os.getpid(), flush=True)
    sys.stdin.readline()


if ROLE == "child":
    use_lock(then=lambda: None)
    if os.fork():
        sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))

wait_for_test()
use_lock(then=wait_for_test)
