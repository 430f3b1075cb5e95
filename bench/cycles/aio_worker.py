"""Runs cycles of asyncio locks in a separate process: ``python -m bench.cycles.aio_worker``.

All asyncio rows use it, so that nothing else runs in the process of their event loop. The protocol is that of
`bench.peers.worker`. The loop exists as long as the process and does not run between slices.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from array import array
from collections.abc import Sequence
from contextlib import ExitStack
from time import perf_counter_ns
from typing import Any, TextIO

from bench.harness.aio_lock_adapters import LIBRARIES, LockLike, loop_factory, versions
from bench.harness.runner import FAILURE_BACKOFF, Failures, Slice, gc_disabled

__all__ = ["cycles", "main", "run_tasks", "serve"]


async def cycles(
    lock: LockLike, seconds: float, limit: int, failures: Failures
) -> tuple[array[int], int, int]:
    """Acquire and release repeatedly, like `bench.harness.runner.cycles` but with an asyncio lock.

    Return the duration of each cycle, the start time and the end time.
    """
    acquire, release, clock = lock.acquire, lock.release, perf_counter_ns
    took_ns = array("q")
    add = took_ns.append
    begin = now = clock()
    end = begin + int(seconds * 1e9)
    while now < end and limit > 0:
        limit -= 1
        granted = None
        start = clock()
        try:
            granted = await acquire(blocking=False)
            await release()
            now = clock()
            if granted is True:
                add(now - start)
                continue
            failures.add(False)
        except Exception as error:
            failures.add(granted, error)
        await asyncio.sleep(FAILURE_BACKOFF)
        now = clock()
    return took_ns, begin, now


async def run_tasks(locks: Sequence[LockLike], seconds: float, limit: int) -> Slice:
    """Run a task for each lock, all at the same time."""
    failures = Failures()
    done = await asyncio.gather(*(cycles(lock, seconds, limit, failures) for lock in locks))
    took_ns = array("q")
    for each, _, _ in done:
        took_ns.extend(each)
    wall_ns = max(end for _, _, end in done) - min(begin for _, begin, _ in done)
    return Slice(took_ns, len(took_ns) / wall_ns * 1e9, failures.count, failures.cause)


async def create_locks(config: dict[str, Any]) -> list[LockLike]:
    """Create one lock per task. This is a coroutine so that the locks are created in a running event loop."""
    urls = [node["url"] for node in config["nodes"]]
    library = LIBRARIES[config["library"]](urls, config["options"])
    key, tasks = config["key"], config["tasks"]
    return [library.lock(key if tasks == 1 else f"{key}:{number:02d}") for number in range(tasks)]


def serve(runner: asyncio.Runner, locks: Sequence[LockLike], requests: TextIO, replies: TextIO) -> None:
    """Run one timed slice for each JSON request from the parent process, and reply with the timings."""
    for line in requests:
        request = json.loads(line)
        with gc_disabled():
            done = runner.run(run_tasks(locks, request["seconds"], request["limit"]))
        print(json.dumps({**vars(done), "took_ns": done.took_ns.tolist()}), file=replies, flush=True)


def main() -> None:
    replies = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # redirect library output to stderr, so that it cannot corrupt the JSON replies
    config = json.loads(sys.stdin.readline())
    with ExitStack() as stack:
        try:
            runner = stack.enter_context(asyncio.Runner(loop_factory=loop_factory(config["loop"])))
            locks = runner.run(create_locks(config))
        except ImportError as error:
            print(json.dumps({"missing": str(error)}), file=replies, flush=True)
            return
        package_versions = versions(config["library"], config["loop"])
        print(json.dumps({"versions": package_versions}), file=replies, flush=True)
        serve(runner, locks, sys.stdin, replies)


if __name__ == "__main__":
    main()
