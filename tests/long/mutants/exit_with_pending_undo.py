"""A program that exits with a pending undo, and prints how many nanoseconds its exit hooks took."""

from __future__ import annotations

import atexit
import sys
import time


def main(url: str, engine_kind: str) -> None:
    started: list[int] = []
    # Register this hook before importing redbolt, so that it runs after redbolt's exit hooks.
    atexit.register(lambda: print(time.monotonic_ns() - started[0]))
    import redbolt

    lock = redbolt.Lock(url, "name", 60, engine=engine_kind)

    @atexit.register
    def queue_undo() -> None:
        lock._lock_engine.undo(b"name", b"token")
        started.append(time.monotonic_ns())


if __name__ == "__main__":
    main(*sys.argv[1:])
