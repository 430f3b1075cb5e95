"""``redbolt doctor``: whether locks work here, and what stands in their way."""

from __future__ import annotations

import itertools
import os
import time
from contextlib import suppress
from statistics import median
from typing import Any

import redis

import redbolt
from redbolt._admin import sessions
from redbolt._admin.servers import Server, address, reason, servers
from redbolt._backends import backend_of
from redbolt._cli.trials import unfit_types
from redbolt.errors import RedboltError

__all__ = ["examine", "examine_nodes", "examine_server"]

_PINGS = 20
_FAR = 1.0  # seconds of clock skew that are worth reporting


def examine(urls: tuple[str, ...]) -> dict[str, Any]:
    """Examine the engine and all servers."""
    choice = redbolt.engine()
    nodes = [node for url in urls for node in examine_nodes(url)]
    return {
        "redbolt": redbolt.__version__,
        "engine": str(choice),
        "engine_reason": choice.reason,
        "nodes": nodes,
        "ok": not any(node["problems"] for node in nodes),
    }


def examine_nodes(url: str) -> list[dict[str, Any]]:
    """Examine the servers behind a URL."""
    if not backend_of(url).is_redis:
        return [sessions.examine(url)]
    try:
        with servers(url) as found:
            return [examine_server(url, server) for server in found]
    except redis.RedisError as error:
        return [
            {"node": address(url), "problems": [f"it does not answer: {reason(url, error)}"], "hints": []}
        ]


def examine_server(url: str, server: Server) -> dict[str, Any]:
    """Examine one server: its version and distance, and whether each way of locking works on it."""
    found: dict[str, Any] = {"node": server.address, "problems": [], "hints": []}
    problems, hints, client = found["problems"], found["hints"], server.client
    try:
        times = []
        for _ in range(_PINGS):
            began = time.perf_counter()
            client.ping()
            times.append(time.perf_counter() - began)
        found["round_trip_us"] = round(median(times) * 1e6)
    except redis.exceptions.NoPermissionError:
        pass  # locks need no PING
    except redis.RedisError as error:
        problems.append(f"it does not answer: {reason(url, error)}")
        return found
    try:
        info: dict[str, Any] = client.info("server")
        name = info.get("server_name", "redis")
        found["version"] = f"{name} {info.get(f'{name}_version') or info.get('redis_version')}"
        seconds, micros = client.time()
        found["clock_ahead_s"] = round(seconds + micros / 1e6 - time.time(), 3)
        if abs(found["clock_ahead_s"]) > _FAR:
            hints.append("its clock differs from this machine's; this affects logs, not locks")
    except redis.RedisError:
        pass  # no permission for that; locks need none of it
    if (policy := _eviction_policy(client)) != "noeviction":
        hints.append(
            f"with maxmemory-policy {policy} it may drop locks when its memory is full{_for_stocks(policy)}"
        )
    if not server.slots and _spreads_keys(client):
        hints.append(
            "it is a sharding proxy: a transaction writes to the wrong shard unless the proxy uses hash"
            " tags and the lock has the same tag as its data, as in {42}:lock and {42}:stock"
        )
    names = (f"redbolt:doctor:{os.urandom(8).hex()}" for _ in itertools.count())
    name = next(name for name in names if server.has(name.encode()))
    for lock_type, what in ((redbolt.Lock, "locks"), (redbolt.ReentrantLock, "reentrant locks")):
        try:
            with lock_type(url, name, 5, blocking_timeout=1) as lock:
                lock.extend(1)
        except RedboltError as error:
            problems.append(f"{what} do not work: {error}")
    if not problems:
        hints += unfit_types(url, name, client)
    return found


def _for_stocks(policy: str) -> str:
    if policy.startswith("volatile"):
        return ". It also drops the orders of a Stock and keeps its counts, so a repeated call deducts twice"
    return ", and the counts and orders of a Stock"


def _eviction_policy(client: Any) -> str:
    """The server's maxmemory-policy. Managed servers deny CONFIG, and some users may not call INFO."""
    with suppress(redis.RedisError, KeyError):
        return str(client.info("memory")["maxmemory_policy"])
    with suppress(redis.RedisError, KeyError):
        return str(client.config_get("maxmemory-policy")["maxmemory-policy"])
    return "noeviction"


def _spreads_keys(client: Any) -> bool:
    """Whether a key is missing for scripts that are routed by other keys."""
    key, *others = (f"redbolt:doctor:{os.urandom(8).hex()}" for _ in range(20))
    with suppress(redis.RedisError):
        steps = client.pipeline(transaction=False).set(key, 1, px=30_000)
        for other in others:
            steps.eval("return redis.call('exists', KEYS[2])", 2, other, key)
        return not all(steps.delete(key).execute())
    return False
