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
from redbolt._pure.pool import _pools
from tests.support.actors import WAYS, Actors
from tests.support.clients import SLACK, eventually, fd_count, thread_count
from tests.support.programs import main
from tests.support.programs.leaks import forgotten

CYCLES = 10
_OURS = [tracemalloc.Filter(True, f"{Path(redbolt.__file__).parent}/*")]


class _Heap(ctypes.Structure):
    """The result of ``mallinfo2``."""

    _fields_ = [
        (name, ctypes.c_size_t)
        for name in (
            "arena", "ordblks", "smblks", "hblks", "hblkhd", "usmblks", "fsmblks", "uordblks", "fordblks",
            "keepcost",
        )
    ]  # fmt: skip


def allocated() -> int:
    """Bytes of heap memory that C code has allocated; 0 if the system does not report it."""
    with contextlib.suppress(AttributeError):
        look = ctypes.CDLL(None).mallinfo2
        look.restype = _Heap
        heap = look()
        return int(heap.uordblks + heap.hblkhd)
    return 0


def use(urls: list[str], actors: Actors, limit: float) -> int:
    """Acquire and release locks, some of them renewed. Returns how often that succeeded."""
    good = 0
    for number in range(CYCLES):
        lock = actors.lock_on(
            urls, f"name {number % 4}", 10, blocking=False, node_timeout=limit, renew=number % 3 == 0
        )
        with contextlib.suppress(LockError):
            if lock.acquire():
                try:
                    lock.extend(5)
                finally:
                    lock.release()
                good += 1
    return good


def is_forgotten() -> bool:
    """Close all engines. Returns whether no references to an engine remain."""
    redbolt.close()
    return forgotten() and not list(_pools)


def measure() -> dict[str, int]:
    return {
        "descriptors": fd_count(),
        "threads": thread_count(),
        "objects": sum(
            one.size for one in tracemalloc.take_snapshot().filter_traces(_OURS).statistics("filename")
        ),
        "heap": allocated(),
    }


def rounds(urls: list[str], engine_kind: str) -> None:
    """For each pair of input lines: use the nodes while they may fail, then use them again after the second
    line.
    """
    first: dict[str, int] = {}
    tracemalloc.start()

    def settled() -> dict[str, int] | None:
        """The current figures, or None while more descriptors or threads exist than after the first cycle."""
        now = measure()
        is_more = any(now[what] > first.get(what, now[what]) for what in ("descriptors", "threads"))
        return None if is_more else now

    def is_well() -> bool:
        return all(use(urls, actors, 0.5 * SLACK) == CYCLES for actors in both)

    while sys.stdin.readline():
        both = [Actors(way, engine_kind) for way in WAYS]
        for actors in both:
            use(urls, actors, 0.02 * SLACK)
        print("used", flush=True)
        sys.stdin.readline()
        eventually(is_well, 10)
        for actors in both:
            actors.close()
        eventually(is_forgotten, 5, "no engine is left")
        left = eventually(settled, 5, "all is closed")
        first = first or left or {}
        print(json.dumps(left), flush=True)


if __name__ == "__main__":
    main({"rounds": rounds})
