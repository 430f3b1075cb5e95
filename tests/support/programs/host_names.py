"""Locks on a host name that has several addresses, or whose address changes. See
`tests.redis.engine.test_dns_resolution`.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import redbolt
import redbolt.asyncio
from tests.support.actors import Actors
from tests.support.clients import SLACK, eventually, raw
from tests.support.programs import main
from tests.support.proxy import FaultProxy
from tests.support.scripted_sentinels import ScriptedSentinel

URL = "redis://several.test"


def resolve_to(path: str, *ports: int) -> None:
    """Make the name resolve to these ports."""
    Path(path).write_text("".join(f"{port}\n" for port in ports))


def first_address_silent(path: str, engine_kind: str, api: str, dead: int, good: int) -> list[float]:
    """The first address does not reply. Returns how long two acquires take, the second one on a new
    connection.
    """
    resolve_to(path, dead, good)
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


def first_address_refuses(path: str, engine_kind: str, api: str, dead: int, good: int) -> None:
    """The first address refuses connections: the second one is tried in the same request."""
    resolve_to(path, dead, good)
    with closing(Actors(api, engine_kind)) as actors:
        lock = actors.lock_on(URL)
        assert lock.acquire(blocking=False)
        lock.release()


def name_moves(path: str, engine_kind: str, api: str, old: str, new: str) -> None:
    """The name resolves to another server after the first one has become a replica."""
    resolve_to(path, port_of(old))
    with closing(Actors(api, engine_kind)) as actors:
        lock = actors.lock_on(URL)
        assert lock.acquire(blocking=False)
        lock.release()
        resolve_to(path, port_of(new))
        raw(old, "REPLICAOF", "127.0.0.1", new.rpartition(":")[2])
        assert lock.acquire(blocking=False)
        assert raw(new, "EXISTS", "name") == 1
        lock.release()


def new_loops(path: str, engine_kind: str, old: str, new: str) -> None:
    """After a failover, each job has a new event loop, while an idle connection leads to the old primary."""

    async def job() -> None:
        async with redbolt.asyncio.Lock(URL, "name", engine=engine_kind, blocking=False, node_timeout=5):
            assert raw(new, "EXISTS", "name")

    resolve_to(path, port_of(old))
    with redbolt.Lock(URL, "start-up", engine=engine_kind):
        pass
    resolve_to(path, port_of(new))
    raw(old, "REPLICAOF", "127.0.0.1", port_of(new))
    for _ in range(3):
        asyncio.run(job())


def replica_first(path: str, engine_kind: str, api: str, old: str, new: str) -> dict[str, Any]:
    """The name resolves to two servers, and the first one is a replica."""
    raw(old, "REPLICAOF", "127.0.0.1", new.rpartition(":")[2])
    resolve_to(path, port_of(old), port_of(new))
    with closing(Actors(api, engine_kind)) as actors:
        lock = actors.lock_on(URL, blocking_timeout=10 * SLACK, sleep=0.05)
        assert lock.acquire()
        lock.release()
    return {}


def port_of(url: str) -> int:
    return int(url.rpartition(":")[2])


def locks_on(actors: Actors, url: str) -> bool:
    """Whether a lock that connects by host name is stored on the server at ``url``."""
    with actors.lock_on(URL, blocking=False):
        return bool(raw(url, "EXISTS", "name"))


def in_new_loop(engine_kind: str, url: str) -> bool:
    """Like `locks_on`, but in a new event loop, which needs a new connection."""

    async def use() -> bool:
        async with redbolt.asyncio.Lock(URL, "name", engine=engine_kind, blocking=False):
            return bool(raw(url, "EXISTS", "name"))

    return asyncio.run(use())


def primary_replaced(path: str, engine_kind: str, api: str, old: str, new: str, cause: str) -> None:
    """The host name moves to a new server while the old one keeps running as a primary."""
    resolve_to(path, port_of(old))
    with closing(Actors(api, engine_kind)) as actors:
        assert (
            in_new_loop(engine_kind, old) if cause in ("fork", "a new event loop") else locks_on(actors, old)
        )
        resolve_to(path, port_of(new))

        if cause == "a new event loop":
            assert in_new_loop(engine_kind, new)
        elif cause == "fork":
            if (child := os.fork()) == 0:
                try:
                    os._exit(not locks_on(actors, new))
                finally:
                    os._exit(2)
            assert os.waitpid(child, 0)[1] == 0
        else:
            if cause == "close":
                actors.do(redbolt.close if api == "threads" else redbolt.asyncio.close)
            else:
                raw(old, "CLIENT", "KILL", "TYPE", "normal")
            with actors.lock_on(URL):
                assert raw(new, "EXISTS", "name")


def additional_connection(path: str, engine_kind: str, old: str, new: str, event: str) -> list[bool]:
    """The name changes while a thread has an idle connection, and then an event loop needs another one.
    Returns whether the loop and the thread lock on the old server.
    """
    resolve_to(path, port_of(old))
    with closing(Actors("threads", engine_kind)) as actors:
        assert locks_on(actors, old)
        resolve_to(path, *map(port_of, (new, old) if "gains an address" in event else (new,)))
        if "hangs up" in event:
            raw(old, "CLIENT", "KILL", "TYPE", "normal")
        return [in_new_loop(engine_kind, old), locks_on(actors, old)]


def alternating_addresses(path: str, engine_kind: str, url: str) -> int:
    """Lookups alternate between two addresses of one server. Return how many connections a thread opens."""
    server = ("127.0.0.1", port_of(url))
    with (
        FaultProxy(server) as one,
        FaultProxy(server) as two,
        closing(Actors("threads", engine_kind)) as actors,
    ):
        for number in range(10):
            resolve_to(path, (one, two)[number % 2].port)
            assert in_new_loop(engine_kind, url)
            assert locks_on(actors, url)
        return one.connections + two.connections - 10


def dns_fails(path: str, engine_kind: str, api: str, url: str, answer: str) -> None:
    """The name server fails when a connection has to be replaced."""
    resolve_to(path, port_of(url))
    with closing(Actors(api, engine_kind)) as actors:
        assert locks_on(actors, url)
        Path(path).write_text(f"{answer}\n")
        raw(url, "CLIENT", "KILL", "TYPE", "normal")
        with actors.lock_on(URL, blocking_timeout=5 * SLACK):
            assert raw(url, "EXISTS", "name")


def info_lines() -> list[str]:
    """Return a list to which redbolt's INFO messages are appended from now on."""
    lines: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: record.levelno == logging.INFO and lines.append(record.getMessage())
    logging.getLogger("redbolt").addHandler(handler)
    logging.getLogger("redbolt").setLevel(logging.INFO)
    return lines


def logged_moves(path: str, engine_kind: str, old: int, new: int) -> list[str]:
    """Two databases reconnect to an unchanged address, and then to a new one. Returns the INFO messages."""
    lines = info_lines()
    for port in old, old, new, new:
        resolve_to(path, port)
        for database in 0, 1:
            with redbolt.Lock(f"{URL}/{database}", "name", engine=engine_kind, node_timeout=5):
                pass
        raw(f"redis://127.0.0.1:{port}", "CLIENT", "KILL", "TYPE", "normal")
    return eventually(lambda: lines)


def unresolved_primary(path: str, engine_kind: str, api: str, old: str, new: str, answer: str) -> None:
    """A sentinel names a new primary by a host name that does not resolve yet. The old one is healthy."""
    lines = info_lines()
    Path(path).write_text(f"{answer}\n")
    raw(new, "SET", "name", "other")
    first = SimpleNamespace(host="127.0.0.1", port=port_of(old))
    with ScriptedSentinel("main", first) as sentinel, closing(Actors(api, engine_kind)) as actors:
        lock = actors.lock_on(f"sentinel://{sentinel.host}:{sentinel.port}/main", node_timeout=0.3)

        def is_locked() -> bool | None:
            with suppress(redbolt.NodesUnavailable):
                return lock.locked()
            return None

        eventually(lambda: is_locked() is False)
        sentinel.fail_over(SimpleNamespace(host="several.test", port=port_of(new)))
        eventually(lambda: lines)
        assert [is_locked(), is_locked()] == [None, None]
        if answer != "hang":
            resolve_to(path, port_of(new))
            eventually(is_locked)


if __name__ == "__main__":
    logging.getLogger("redbolt").setLevel(logging.ERROR)  # unreachable servers are expected
    scenarios = (
        first_address_silent,
        first_address_refuses,
        name_moves,
        new_loops,
        replica_first,
        primary_replaced,
        additional_connection,
        alternating_addresses,
        dns_fails,
        logged_moves,
        unresolved_primary,
    )
    main({scenario.__name__: scenario for scenario in scenarios})
