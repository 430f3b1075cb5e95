"""A program that increments a number which only a lock protects."""

from __future__ import annotations

import redis

from tests.programs import main
from tests.programs.places import lock_on


def count(urls: list[str], engine_kind: str, times: int) -> None:
    """Increment a number on the first server with a separate read and write."""
    lock = lock_on(urls, engine_kind, sleep=0.002)
    with redis.Redis.from_url(urls[0]) as client:
        for _ in range(times):
            with lock:
                before = client.get("number")
                client.set("number", int(before or 0) + 1)


if __name__ == "__main__":
    main(globals())
