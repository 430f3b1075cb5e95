"""Implements ``who``, ``ls``, ``watch``, ``unlock`` and ``doctor`` for ZooKeeper and SQL databases."""

from __future__ import annotations

import os
from collections.abc import Iterator
from fnmatch import fnmatchcase
from typing import Any, cast

from redbolt._locks.backends import backend_of
from redbolt._locks.sessions.backend import Entry
from redbolt._locks.sessions.threads import ThreadLock
from redbolt._redis.clients.client_types import is_database
from redbolt._tools.admin.held import Held, decode_key, set_holder
from redbolt._tools.admin.job_records import parse_run_times
from redbolt.errors import LockError, quoted

__all__ = ["address", "evict", "examine", "find", "find_matching", "location", "reason", "reset"]

_REPLY_TIMEOUT = 4.0  # the timeout for replies, in seconds


def _create_lock(target: Any, name: str | bytes) -> ThreadLock:
    return cast(ThreadLock, backend_of(target).lock_types()["Lock"](target, name, _REPLY_TIMEOUT))


def address(target: Any) -> str:
    """Return the server addresses in a URL."""
    return _create_lock(target, "any")._hosts


def location(target: Any) -> str:
    """Return the server addresses, and the schema or path under which locks are stored."""
    lock: Any = _create_lock(target, "any")
    if not is_database(target):
        return f"{lock._hosts}, path {lock._folder.rpartition('/')[0]}"
    schema = lock._address.schema
    return f"{lock._hosts}, " + ("default schema" if schema is None else f"schema {quoted(schema)}")


def reason(target: Any, error: Exception) -> str:
    """Return the message of an error. These servers do not echo passwords."""
    return str(error)


def find(target: Any, key: bytes) -> Held:
    """Look up a lock's holder.

    The name of the holder's queue entry is reported as the token, because that name is unique even if another
    library created the entry.
    """
    lock = _create_lock(target, key)
    held = Held(decode_key(lock._server_key), lock._hosts)
    try:
        entries = lock._session_backend.entries()
        held.rests_until, held.next_run, held.last_run = parse_run_times(lock._session_backend.read_record())
    except LockError as error:
        held.error = str(error)
        return held
    if entries:
        set_holder(held, entries[0].token)
        held.kind, held.token, held.left = entries[0].kind, entries[0].name, entries[0].left
        holders = _holders(entries)
        held.others, held.waiting = len(holders) - 1 or None, len(entries) - len(holders) or None
        # The server does not know a semaphore's number of permits, so holders and waiters look alike. Report
        # them all as holders.
        if held.kind == "permit":
            held.others, held.waiting = held.waiting, None
    return held


def _holders(entries: list[Entry]) -> list[Entry]:
    readers = next((index for index, entry in enumerate(entries) if entry.kind != "read"), len(entries))
    return entries[: readers or 1]


def find_matching(target: Any, pattern: bytes) -> Iterator[Held]:
    """Yield the held locks whose names match a pattern."""
    for name in _create_lock(target, "any")._session_backend.names():
        if fnmatchcase(name, pattern):
            held = find(target, name)
            if held.kind or held.error:
                yield held


def evict(url: str, name: str | bytes, held: Held) -> bool:
    """Release a lock, if it still has this holder."""
    backend = _create_lock(url, name)._session_backend
    entries = backend.entries()
    if not entries or entries[0].name != held.token:
        return False
    for entry in _holders(entries):
        backend.evict(entry)
    return True


def reset(target: Any, key: bytes) -> bool:
    """Clear the record of a job. Returns whether there was one."""
    backend = _create_lock(target, key)._session_backend
    if record := backend.read_record():
        backend.clear_record()
    return bool(record)


def examine(url: str) -> dict[str, Any]:
    """Check that a lock can be acquired and released."""
    lock = _create_lock(url, f"redbolt:doctor:{os.urandom(8).hex()}")
    problems = []
    try:
        with lock:
            pass
    except LockError as error:
        problems.append(f"locks do not work: {error}")
    return {"node": lock._hosts, "version": lock._product_name, "problems": problems, "hints": []}
