"""Inspects and force-releases locks on Redis and Valkey, on each server separately."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import redis

from redbolt._base.arguments import key_bytes
from redbolt._base.tokens import read_label
from redbolt._locks.redis.operations.force_unlock import confirm_force_unlock
from redbolt._locks.redis.profile.layout import related_key
from redbolt._locks.redis.types.lock import RedLock
from redbolt._locks.redis.types.locker import Locker
from redbolt._locks.redis.types.read_write import ReadWriteLock
from redbolt._locks.redis.types.reentrant import FairLock, ReentrantLock, ReentrantRedLock
from redbolt._locks.redis.waiting.server_queue import keys_of_queue
from redbolt._redis.clients.node import NodeLike
from redbolt._redis.engine.drivers import run
from redbolt._redis.protocol.keys import with_hash_tag
from redbolt._tools.admin.held import Held, decode_key, is_count, set_holder
from redbolt._tools.admin.job_records import parse_run_times, read_record, reset_job
from redbolt._tools.admin.limiters import read_limiter, reset_leftover_quotas, reset_limiter
from redbolt._tools.admin.results import read_result
from redbolt._tools.admin.servers import address, location, reason, run_pipeline, server_for, servers

__all__ = ["address", "evict", "eviction_check", "find", "find_matching", "location", "reason", "reset"]

_RANDOM_TOKEN = re.compile(
    rb"[0-9a-f]{32}|[0-9a-f]{40}|[0-9A-Za-z]{22}|[0-9A-Za-z+/]{22}==|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
)
_OWNER_FIELD = re.compile(rb"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}[^:]*:\d+(:write)?")
_MAX_TOKEN_BYTES = 1000  # the maximum number of token bytes to read
_PARTIAL_READ_COMMANDS: dict[bytes, tuple[Any, ...]] = {
    b"string": ("GETRANGE", 0, _MAX_TOKEN_BYTES - 1),
    b"hash": ("HSCAN", 0, "COUNT", 10),
}
"""For each key type, the command and arguments (without the key) that read the start of the value."""
_PTTL_NO_KEY = -2  # what PTTL returns if there is no such key


def find(target: NodeLike, key: bytes) -> Held:
    """Ask the server behind a URL who holds a lock."""
    node = address(target)
    try:
        with server_for(target, key) as server:
            node = server.address
            [held] = read_locks(server.client, node, [key])
            held.waiting = held.waiting or _count_waiting(server.client, key, held) or None
            held.rests_until, held.next_run, held.last_run = parse_run_times(read_record(server.client, key))
            held.result = read_result(server.client, key)
            if held.other == "zset":
                read_limiter(server.client, key, held)
            return held
    except redis.RedisError as error:
        return Held(decode_key(key), node, error=reason(target, error))


def reset(target: NodeLike, key: bytes) -> bool:
    """Delete a rate limiter's keys or, failing that, a job's record. Return whether either existed."""
    with server_for(target, key) as server:
        client = server.client
        return reset_limiter(client, key) or reset_job(client, key) or reset_leftover_quotas(client, key)


def _count_waiting(client: Any, name: bytes, held: Held) -> int:
    """Count the entries in a lock's server-side queue, excluding the holder's entry."""
    tickets = keys_of_queue(name)[0]
    try:
        count, first = run_pipeline(client, [("ZCARD", tickets), ("ZRANGE", tickets, 0, 0)])
    except redis.ResponseError:  # the user is not permitted to read the queue
        return 0
    label = read_label(first[0]) if first else None
    return (count or 0) - (label is not None and (label.host, label.pid) == (held.host, held.pid))


def read_locks(client: Any, node: str, names: list[bytes]) -> list[Held]:
    """Read several keys in two round trips, plus one for each reentrant lock.

    Only the start of each value is read, because keys that are not locks may be large.
    """
    found = [Held(decode_key(name), node) for name in names]
    key_types = run_pipeline(client, [("TYPE", name) for name in names])
    readable = [index for index, kind in enumerate(key_types) if kind in _PARTIAL_READ_COMMANDS]
    commands = []
    for index in readable:
        command, *rest = _PARTIAL_READ_COMMANDS[key_types[index]]
        commands += [(command, names[index], *rest), ("PTTL", names[index])]
    replies = iter(run_pipeline(client, commands))
    for held, kind in zip(found, key_types, strict=True):
        held.other = None if kind == b"none" else kind.decode()
    for index, value, left_ms in zip(readable, replies, replies, strict=True):
        held = found[index]
        if left_ms == _PTTL_NO_KEY:  # the key has disappeared since the first round trip
            held.other = None
        elif isinstance(value, bytes):
            held.kind = "lock"
            held.guess = read_label(value) is None
            set_holder(held, value)
        elif isinstance(value, tuple):
            _read_hash_lock(client, held, names[index], value[1])
        if held.kind is not None:
            held.other = None
            held.left = None if left_ms < 0 else left_ms / 1000
            held.needs_force |= held.guess and (held.left is None or not _looks_like_lock(held))
    return found


def _read_hash_lock(client: Any, held: Held, name: bytes, fields: dict[bytes, bytes]) -> None:
    owner = next(filter(_OWNER_FIELD.fullmatch, fields), None)
    if owner is None or not re.fullmatch(rb"\d{1,19}", fields[owner]):
        return
    queue = related_key("redisson_lock_queue", name)
    mode, size, waiting = run_pipeline(client, [("HGET", name, "mode"), ("HLEN", name), ("LLEN", queue)])
    if not size or mode not in (None, b"read", b"write"):
        return
    held.kind = "reentrant" if mode is None else mode.decode()
    set_holder(held, owner)
    held.needs_force = any(field != b"mode" and not _OWNER_FIELD.fullmatch(field) for field in fields)
    held.guess = held.host is None or held.needs_force
    held.holds = int(fields[owner])
    held.waiting = waiting or None
    # Exclude the "mode" field and the holder shown.
    held.others = size - 2 if held.kind == "read" and size > 2 else None


def find_matching(target: NodeLike, pattern: bytes) -> Iterator[Held]:
    """Yield the locks whose keys match a pattern, from all servers behind a URL."""
    with servers(target) as found:
        for node, client, _ in found:
            cursor = None
            while cursor != 0:
                cursor, names = client.scan(cursor or 0, pattern, 1000)
                yield from filter(_looks_like_lock, read_locks(client, node, names))


def _looks_like_lock(held: Held) -> bool:
    """Return whether the key looks like a lock.

    Any string could be a token, but listing every string key would bury the real locks.
    """
    if held.kind == "lock" and held.guess:
        return _RANDOM_TOKEN.fullmatch((held.token or "").encode()) is not None
    return held.kind is not None


def _read_full_token(url: str, name: str | bytes, held: Held) -> bytes | None:
    """Read the full token, since ``held.token`` may be truncated. Return None if the key has changed."""
    key = name.encode() if isinstance(name, str) else name
    with servers(url) as found:
        value: bytes | None = next((server.client.get(key) for server in found if server.owns_key(key)), None)
    return value if value is not None and decode_key(value[:_MAX_TOKEN_BYTES]) == held.token else None


def _count_permits(url: str, key: bytes) -> int:
    """Count the held permits of the `Semaphore` with this key.

    A permit counts as held unless it is known to have expired.
    """
    permits = with_hash_tag(key) + b":timeout"
    held = 0
    # The user may lack a permission, or the key may not belong to a semaphore.
    with server_for(url, key) as server, suppress(redis.ResponseError):
        held = server.client.zcard(permits)
        if held:  # expired permits stay in the sorted set until the next acquire
            seconds, microseconds = server.client.time()
            held = server.client.zcount(permits, f"({seconds * 1000 + microseconds // 1000}", "+inf")
    return int(held)


def evict(url: str, name: str | bytes, held: Held) -> bool:
    """Release a lock, if it still has this holder. Raises ValueError for a semaphore that is in use."""
    if is_count(held) and _count_permits(url, key_bytes("", name)):
        raise ValueError(
            "nothing was freed: it is a semaphore. Stop its holders; their permits are released when"
            " their leases expire"
        )
    if held.kind == "lock":
        token = _read_full_token(url, name, held) if held.guess else held.token
        return token is not None and Locker(url, node_timeout=2).release(name, token)
    # The holder may have changed during the confirmation prompt.
    if find(url, key_bytes("", name)).token != held.token:
        return False
    if held.kind == "reentrant":
        lock_type = FairLock if held.waiting else ReentrantLock
        return lock_type(url, name).force_unlock()
    read_write_lock = ReadWriteLock(url, name)
    return (read_write_lock.read if held.kind == "read" else read_write_lock.write).force_unlock()


def eviction_check(urls: Sequence[str], name: str | bytes, url: str, held: Held) -> Callable[[], None] | None:
    """Return a function that verifies that the holder has lost its lock on these servers.

    Return None if the lock cannot be a `RedLock`. Call this before the eviction, while the full token can
    still be read from the server at ``url``.
    """
    if held.kind not in ("lock", "reentrant") or is_count(held):
        return None
    try:
        lock = (RedLock if held.kind == "lock" else ReentrantRedLock)(list(urls), name, node_timeout=2)
    except TypeError, ValueError:  # the URLs are not independent Redis servers
        return None

    token = (
        _read_full_token(url, name, held)
        if held.kind == "lock" and held.guess
        else (held.token or "").encode()
    )
    if not token:
        return None
    return lambda: run(confirm_force_unlock(lock._lock_engine, lock._lock_spec, token), lock._lock_engine)
