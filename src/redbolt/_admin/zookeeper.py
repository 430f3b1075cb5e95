"""``who``, ``ls``, ``watch``, ``unlock`` and ``doctor`` on ZooKeeper."""

from __future__ import annotations

import os
from collections.abc import Iterator
from fnmatch import fnmatchcase
from functools import partial
from typing import Any
from urllib.parse import unquote_to_bytes

from redbolt._admin.held import Held, set_holder, shown
from redbolt._admin.job_records import times_of
from redbolt._zookeeper import recipe
from redbolt._zookeeper.address import ServersLike, read_address
from redbolt._zookeeper.jobs import clear_record, read_record
from redbolt.errors import LockError
from redbolt.zookeeper import Lock

__all__ = ["address", "evict", "examine", "find", "matching", "reason", "reset_job"]

_LIMIT = 4.0  # seconds that the servers may take to answer


def address(target: ServersLike) -> str:
    """The servers of a URL."""
    return read_address(target).hosts


def reason(target: ServersLike, error: Exception) -> str:
    """The message of an error. ZooKeeper does not echo passwords."""
    return str(error)


def find(target: ServersLike, key: bytes) -> Held:
    """Ask who holds a lock. Its token is the name of the node, which is unique in any library."""
    lock = Lock(target, key, _LIMIT)
    held = Held(shown(lock._key), lock._hosts)
    try:
        places, data, _ = lock._answer(partial(recipe.queue_of, lock._session, lock._folder))
        held.rests_until, held.next_run, held.last_run = times_of(read_record(lock))
    except LockError as error:
        held.error = str(error)
        return held
    if places:
        set_holder(held, data)
        held.kind, held.token = places[0].kind, places[0].name
        holders = _holders(places)
        held.others, held.waiting = len(holders) - 1 or None, len(places) - len(holders) or None
        if held.kind == "permit":  # only the callers know how many permits there are
            held.others, held.waiting = held.waiting, None
    return held


def _holders(places: list[recipe.Position]) -> list[recipe.Position]:
    readers = next((at for at, place in enumerate(places) if place.kind != "read"), len(places))
    return places[: readers or 1]


def matching(target: ServersLike, pattern: bytes) -> Iterator[Held]:
    """The held locks whose names match a pattern."""
    lock = Lock(target, "any", _LIMIT)
    for folder in sorted(lock._answer(partial(lock._session.children, lock._folder.rpartition("/")[0]))):
        name = unquote_to_bytes(folder)
        if "." not in folder and fnmatchcase(name, pattern):
            held = find(target, name)
            if held.kind or held.error:
                yield held


def evict(url: str, name: str | bytes, held: Held) -> bool:
    """Release a lock, if it still has this holder."""
    lock = Lock(url, name, _LIMIT)
    places = lock._answer(partial(recipe.contenders, lock._session, lock._folder))
    if not places or places[0].name != held.token:
        return False
    for place in _holders(places):
        lock._answer(partial(lock._session.remove, lock._folder, place.name))
    return True


def reset_job(target: ServersLike, key: bytes) -> bool:
    """Clear the record of a job. Returns whether there was one."""
    lock = Lock(target, key, _LIMIT)
    if record := read_record(lock):
        clear_record(lock)
    return bool(record)


def examine(url: str) -> dict[str, Any]:
    """Check that a lock can be acquired and released."""
    problems = []
    try:
        with Lock(url, f"redbolt:doctor:{os.urandom(8).hex()}", _LIMIT):
            pass
    except LockError as error:
        problems.append(f"locks do not work: {error}")
    return {"node": address(url), "version": "ZooKeeper", "problems": problems, "hints": []}
