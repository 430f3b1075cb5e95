"""Benchmarks another library (a peer) in its own virtual environment: ``python worker.py NAME``.

`bench.peers.out_of_process` starts it. The protocol consists of lines of JSON. The first request contains the
nodes, and the answer the versions in use. Each later request asks for a slice, and the answer contains the
durations of its cycles. The process exits at the end of its input.
"""

from __future__ import annotations

import atexit
import json
import os
import secrets
import sys
from collections.abc import Callable, Sequence
from importlib.metadata import version
from typing import Any, TextIO

from bench.harness.runner import LockLike, cycles, gc_disabled

__all__ = ["RATE_LIMIT", "Limiter", "serve"]

Node = dict[str, Any]
LockFactory = Callable[[Sequence[Node], str, int], LockLike]
RATE_LIMIT = 100_000
"""The rate limit for all limiters, set so high that a single caller never reaches it."""


def python_redis_lock(nodes: Sequence[Node], key: str, lease_ms: int) -> LockLike:
    import redis
    import redis_lock  # type: ignore[import-not-found]

    lock: LockLike = redis_lock.Lock(redis.Redis.from_url(nodes[0]["url"]), key, expire=lease_ms // 1000)
    return lock


def pottery(nodes: Sequence[Node], key: str, lease_ms: int) -> LockLike:
    import redis
    from pottery import Redlock  # type: ignore[import-not-found]

    masters = {redis.Redis.from_url(node["url"]) for node in nodes}
    lock: LockLike = Redlock(key=key, masters=masters, auto_release_time=lease_ms / 1000)
    return lock


class RedlockNg:
    """An adapter for redlock-ng. Its module is named `redlock`, like redlock-py's."""

    def __init__(self, nodes: Sequence[Node], key: str, lease_ms: int) -> None:
        from redlock import Redlock

        self._manager = Redlock([node["url"] for node in nodes])
        self._key = key
        self._lease_ms = lease_ms

    def acquire(self, *, blocking: bool) -> bool:
        self._held = self._manager.acquire(self._key, self._lease_ms, blocking=blocking)
        return self._held is not None

    def release(self) -> None:
        self._manager.release(self._held)


class Glide:
    """A lock for Valkey GLIDE, which has none. It uses SET NX, and DELIFEQ or a fallback release script."""

    script = "return redis.call('get', KEYS[1]) == ARGV[1] and redis.call('del', KEYS[1]) or 0"

    def __init__(self, nodes: Sequence[Node], key: str, lease_ms: int) -> None:
        import glide_sync as glide  # type: ignore[import-not-found]

        node = nodes[0]
        address: dict[str, Any] = {name: node[name] for name in ("host", "port") if name in node}
        if "path" in node:
            address = {"unix_socket_path": node["path"]}
        credentials = None
        if "password" in node:
            credentials = glide.ServerCredentials(password=node["password"], username=node.get("username"))
        self._client = glide.GlideClient.create(
            glide.GlideClientConfiguration(
                [glide.NodeAddress(**address)], credentials=credentials, database_id=node.get("db", 0)
            )
        )
        self._key = key
        self._if_not_exists = glide.ConditionalChange.ONLY_IF_DOES_NOT_EXIST
        self._lease = glide.ExpirySet(glide.ExpiryType.MILLSEC, lease_ms)
        self._delete = self._client.delifeq
        try:
            self._delete(key, "nobody's")
        except glide.RequestError:
            script = glide.Script(self.script)
            self._delete = lambda key, token: self._client.invoke_script(script, [key], [token])

    def acquire(self, *, blocking: bool) -> bool:
        self._token = secrets.token_hex(16)
        reply = self._client.set(
            self._key, self._token, conditional_set=self._if_not_exists, expiry=self._lease
        )
        return reply == "OK"

    def release(self) -> None:
        if not self._delete(self._key, self._token):
            raise RuntimeError("the lock was gone before it was released")


class Limiter:
    """Adapts a rate limiter to the lock interface. A cycle is one call, which returns true if allowed."""

    def __init__(self, call: Callable[[], object]) -> None:
        self._call = call

    def acquire(self, *, blocking: bool) -> bool:
        return bool(self._call())

    def release(self) -> None:
        pass


def limits(nodes: Sequence[Node], key: str, lease_ms: int) -> LockLike:
    from limits import RateLimitItemPerSecond, storage, strategies  # type: ignore[import-not-found]

    url = nodes[0]["url"].replace("unix://", "redis+unix://")
    limiter = strategies.MovingWindowRateLimiter(storage.RedisStorage(url))
    limit = RateLimitItemPerSecond(RATE_LIMIT)
    return Limiter(lambda: limiter.hit(limit, key))


def pyrate_limiter(nodes: Sequence[Node], key: str, lease_ms: int) -> LockLike:
    import pyrate_limiter as pyrate  # type: ignore[import-not-found]
    import redis

    client = redis.Redis.from_url(nodes[0]["url"])
    atexit.register(client.delete, key)  # the key has no TTL
    bucket = pyrate.RedisBucket.init([pyrate.Rate(RATE_LIMIT, pyrate.Duration.SECOND)], client, key)
    limiter = pyrate.Limiter(bucket)
    return Limiter(lambda: limiter.try_acquire(blocking=False))


def throttled_py(nodes: Sequence[Node], key: str, lease_ms: int) -> LockLike:
    from throttled import RedisStore, Throttled, per_sec  # type: ignore[import-not-found]

    limiter = Throttled(key, using="gcra", quota=per_sec(RATE_LIMIT), store=RedisStore(nodes[0]["url"]))
    return Limiter(lambda: not limiter.limit().limited)


PEERS: dict[str, tuple[LockFactory, Sequence[str]]] = {
    "python-redis-lock": (python_redis_lock, ("redis", "hiredis")),
    "valkey-glide-sync": (Glide, ()),
    "redlock-ng": (RedlockNg, ("redis", "hiredis")),
    "pottery": (pottery, ("redis", "hiredis")),
    "limits": (limits, ("redis", "hiredis")),
    "pyrate-limiter": (pyrate_limiter, ("redis", "hiredis")),
    "throttled-py": (throttled_py, ("redis", "hiredis")),
}
"""Maps each distribution name to its lock factory and to other packages whose versions are reported."""


def serve(lock: LockLike, requests: TextIO, replies: TextIO) -> None:
    """Run one timed slice for each JSON request from the parent process, and reply with the timings."""
    for line in requests:
        request = json.loads(line)
        with gc_disabled():
            done = cycles(lock, request["seconds"], request["limit"])
        print(json.dumps({**vars(done), "took_ns": done.took_ns.tolist()}), file=replies, flush=True)


def main(name: str) -> None:
    replies = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # redirect library output to stderr, so that it cannot corrupt the JSON replies
    make, dependencies = PEERS[name]
    config = json.loads(sys.stdin.readline())
    lock = make(config["nodes"], config["key"], config["lease_ms"])
    using = ", ".join(f"{package} {version(package)}" for package in dependencies)
    versions = f"{name} {version(name)}" + (f" ({using})" if using else "")
    print(json.dumps({"versions": versions}), file=replies, flush=True)
    serve(lock, sys.stdin, replies)


if __name__ == "__main__":
    main(*sys.argv[1:])
