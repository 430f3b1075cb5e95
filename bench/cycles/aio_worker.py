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

from bench.harness.aio_locks import LIBRARIES, Holder, loop_factory, versions
from bench.harness.runner import FAILURE_BACKOFF, Failures, Slice, quiet

__all__ = ["crowd", "cycles", "main", "serve"]


async def cycles(lock: Holder, seconds: float, limit: int, failures: Failures) -> tuple[array[int], int, int]:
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


async def crowd(locks: Sequence[Holder], seconds: float, limit: int) -> Slice:
    """Run a task for each lock, all at the same time."""
    failures = Failures()
    done = await asyncio.gather(*(cycles(lock, seconds, limit, failures) for lock in locks))
    took_ns = array("q")
    for each, _, _ in done:
        took_ns.extend(each)
    wall_ns = max(end for _, _, end in done) - min(begin for _, begin, _ in done)
    return Slice(took_ns, len(took_ns) / wall_ns * 1e9, failures.count, failures.cause)


async def make(begin: dict[str, Any]) -> list[Holder]:
    """Create one lock per task. This is a coroutine so that the locks are created in a running event loop."""
    urls = [node["url"] for node in begin["nodes"]]
    library = LIBRARIES[begin["library"]](urls, begin["options"])
    key, tasks = begin["key"], begin["tasks"]
    return [library.lock(key if tasks == 1 else f"{key}:{number:02d}") for number in range(tasks)]


def serve(runner: asyncio.Runner, locks: Sequence[Holder], asked: TextIO, answers: TextIO) -> None:
    """Run one timed slice for each JSON request from the parent process, and reply with the timings."""
    for line in asked:
        want = json.loads(line)
        with quiet():
            done = runner.run(crowd(locks, want["seconds"], want["limit"]))
        print(json.dumps({**vars(done), "took_ns": done.took_ns.tolist()}), file=answers, flush=True)


def main() -> None:
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # redirect library output to stderr, so that it cannot corrupt the JSON replies
    begin = json.loads(sys.stdin.readline())
    with ExitStack() as stack:
        try:
            runner = stack.enter_context(asyncio.Runner(loop_factory=loop_factory(begin["loop"])))
            locks = runner.run(make(begin))
        except ImportError as error:
            print(json.dumps({"missing": str(error)}), file=answers, flush=True)
            return
        told = versions(begin["library"], begin["loop"])
        print(json.dumps({"versions": told}), file=answers, flush=True)
        serve(runner, locks, sys.stdin, answers)


if __name__ == "__main__":
    main()
