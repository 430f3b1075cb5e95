"""Uses locks on nodes that fail at times, and reports which system resources remain in use afterwards."""

from __future__ import annotations

import contextlib
import ctypes
import json
import sys
import tracemalloc
from pathlib import Path

import redbolt
from redbolt import LockError
from redbolt._redis.pure.pool import _pools
from tests.support.actors import APIS, Actors
from tests.support.clients import SLACK, eventually, fd_count, thread_count
from tests.support.programs import main
from tests.support.programs.leaks import all_engines_freed

CYCLES = 10
_LIBRARY_FILTER = [tracemalloc.Filter(True, f"{Path(redbolt.__file__).parent}/*")]


class _Heap(ctypes.Structure):
    """The result of ``mallinfo2``."""

    _fields_ = [
        (name, ctypes.c_size_t)
        for name in (
            "arena", "ordblks", "smblks", "hblks", "hblkhd", "usmblks", "fsmblks", "uordblks", "fordblks",
            "keepcost",
        )
    ]  # fmt: skip


def heap_bytes() -> int:
    """Bytes of heap memory that C code has allocated; 0 if the system does not report it."""
    with contextlib.suppress(AttributeError):
        mallinfo2 = ctypes.CDLL(None).mallinfo2
        mallinfo2.restype = _Heap
        heap = mallinfo2()
        return int(heap.uordblks + heap.hblkhd)
    return 0


def use(urls: list[str], actors: Actors, node_timeout: float) -> int:
    """Acquire and release locks, some of them renewed. Returns how often that succeeded."""
    successes = 0
    for number in range(CYCLES):
        lock = actors.lock_on(
            urls, f"name {number % 4}", 10, blocking=False, node_timeout=node_timeout, renew=number % 3 == 0
        )
        with contextlib.suppress(LockError):
            if lock.acquire():
                try:
                    lock.extend(5)
                finally:
                    lock.release()
                successes += 1
    return successes


def are_engines_freed() -> bool:
    """Close all engines. Returns whether no references to an engine remain."""
    redbolt.close()
    return all_engines_freed() and not list(_pools)


def measure() -> dict[str, int]:
    return {
        "descriptors": fd_count(),
        "threads": thread_count(),
        "objects": sum(
            statistic.size
            for statistic in tracemalloc.take_snapshot().filter_traces(_LIBRARY_FILTER).statistics("filename")
        ),
        "heap": heap_bytes(),
    }


def rounds(urls: list[str], engine_kind: str) -> None:
    """For each pair of input lines: use the nodes while they may fail, then use them again after the second
    line.
    """
    first: dict[str, int] = {}
    tracemalloc.start()

    def usage_at_baseline() -> dict[str, int] | None:
        """The resource usage, or None while there are more descriptors or threads than after the
        first cycle.
        """
        now = measure()
        has_grown = any(now[what] > first.get(what, now[what]) for what in ("descriptors", "threads"))
        return None if has_grown else now

    def is_healthy() -> bool:
        return all(use(urls, actors, 0.5 * SLACK) == CYCLES for actors in all_actors)

    while sys.stdin.readline():
        all_actors = [Actors(api, engine_kind) for api in APIS]
        for actors in all_actors:
            use(urls, actors, 0.02 * SLACK)
        print("used", flush=True)
        sys.stdin.readline()
        eventually(is_healthy, 10)
        for actors in all_actors:
            actors.close()
        eventually(are_engines_freed, 5, "no engine is left")
        left = eventually(usage_at_baseline, 5, "resource usage is back at the baseline")
        first = first or left or {}
        print(json.dumps(left), flush=True)


if __name__ == "__main__":
    main({"rounds": rounds})
