"""Locks on a host name that has several addresses, or whose address changes. See
`tests.engine.test_addresses`.
"""

from __future__ import annotations

import logging
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import redbolt
from tests.support.actors import Actors
from tests.support.clients import SLACK, raw
from tests.support.programs import main

URL = "redis://several.test"


def has(path: str, *ports: int) -> None:
    """Make the name resolve to these ports."""
    Path(path).write_text("".join(f"{port}\n" for port in ports))


def silent(path: str, engine_kind: str, api: str, dead: int, good: int) -> list[float]:
    """The first address does not reply. Returns how long two acquires take, the second one on a new
    connection.
    """
    has(path, dead, good)
    took = []
    with closing(Actors(api, engine_kind)) as actors:
        lock = actors.lock_on(URL, node_timeout=0.4 * SLACK, blocking_timeout=10 * SLACK, sleep=0.05)
        for _ in range(2):
            started = time.monotonic()
            assert lock.acquire()
            took.append(time.monotonic() - started)
            lock.release()
            redbolt.close()
    return took


def refusing(path: str, engine_kind: str, api: str, dead: int, good: int) -> None:
    """The first address refuses connections: the second one is tried in the same request."""
    has(path, dead, good)
    with closing(Actors(api, engine_kind)) as actors:
        lock = actors.lock_on(URL)
        assert lock.acquire(blocking=False)
        lock.release()


def moving(path: str, engine_kind: str, api: str, old: str, new: str) -> None:
    """The name resolves to another server after the first one has become a replica."""
    has(path, int(old.rpartition(":")[2]))
    with closing(Actors(api, engine_kind)) as actors:
        lock = actors.lock_on(URL)
        assert lock.acquire(blocking=False)
        lock.release()
        has(path, int(new.rpartition(":")[2]))
        raw(old, "REPLICAOF", "127.0.0.1", new.rpartition(":")[2])
        assert lock.acquire(blocking=False)
        assert raw(new, "EXISTS", "name") == 1
        lock.release()


def replica_first(path: str, engine_kind: str, api: str, old: str, new: str) -> dict[str, Any]:
    """The name resolves to two servers, and the first one is a replica."""
    raw(old, "REPLICAOF", "127.0.0.1", new.rpartition(":")[2])
    has(path, *[int(url.rpartition(":")[2]) for url in (old, new)])
    with closing(Actors(api, engine_kind)) as actors:
        lock = actors.lock_on(URL, blocking_timeout=10 * SLACK, sleep=0.05)
        assert lock.acquire()
        lock.release()
    return {}


if __name__ == "__main__":
    logging.getLogger("redbolt").setLevel(logging.ERROR)  # unreachable servers are expected
    main({"silent": silent, "refusing": refusing, "moving": moving, "replica_first": replica_first})
