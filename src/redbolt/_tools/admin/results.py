"""Reads the state of an idempotent function's result, and deletes it. Its contents are never returned."""

from __future__ import annotations

import time
from typing import Any, Final, NamedTuple

import redis

from redbolt._locks.redis.types.lock import Lock
from redbolt._tools.admin.held import Result
from redbolt._tools.admin.servers import run_pipeline, server_for
lazy from redbolt._services.idempotent.ages import EXPIRY_TOLERANCE, age_from, delete_record, keep_key
lazy from redbolt._services.idempotent.notes import parse_note
lazy from redbolt._services.idempotent.placeholders import state_of
lazy from redbolt._services.idempotent.records import MAX_NAME_BYTES, record_key

__all__ = ["Sighting", "find_result", "forget_if_unchanged", "read_result"]

_HEAD_BYTES: Final = 256  # as much of a record as `state_of` needs
_PTTL_NO_KEY: Final = -2
_NODE_TIMEOUT: Final = 2.0
_LOCK_WAIT: Final = 2.0  # seconds; once a name has a result, callers hold its lock only briefly


class Sighting(NamedTuple):
    """A result, and the monotonic time at which it was read."""

    result: Result
    at: float

    def is_same_as(self, other: Sighting) -> bool:
        """Return whether both saw one record. A record that was written in between expires later."""
        if self.result["state"] != other.result["state"]:
            return False
        left = self.result["left"]
        other_left = other.result["left"]
        if left is None or other_left is None:
            return left == other_left
        return abs((self.at + left) - (other.at + other_left)) <= EXPIRY_TOLERANCE


def read_result(client: Any, key: bytes) -> Result | None:
    """Return the state of a name's result, or None if it has none that the user is permitted to read."""
    if len(key) > MAX_NAME_BYTES:
        return None
    record = record_key(key)
    try:
        head, ttl_ms = run_pipeline(client, [("GETRANGE", record, 0, _HEAD_BYTES - 1), ("PTTL", record)])
    # In a cluster, stray braces put the record into another slot. `idempotent` refuses such a name there.
    except redis.exceptions.NoPermissionError, redis.exceptions.MovedError:
        return None
    if not head or ttl_ms == _PTTL_NO_KEY:
        return _read_note(client, key)
    return Result(
        state=state_of(head), age=_read_age(client, key), left=None if ttl_ms < 0 else ttl_ms / 1000
    )


def _read_note(client: Any, key: bytes) -> Result | None:
    try:
        note, ttl_ms = run_pipeline(client, [("GET", keep_key(key)), ("PTTL", keep_key(key))])
    except redis.ResponseError:  # the user is not permitted to read the key, or its slot is moving
        return None
    noted = parse_note(note)
    if noted is None or ttl_ms < 0:
        return None
    result = Result(state="unfinished", age=max(0, noted.keep_ms - ttl_ms) / 1000, left=ttl_ms / 1000)
    if origin := noted.origin:
        result["started_by"] = origin
    return result


def _read_age(client: Any, key: bytes) -> float | None:
    commands = [("GET", keep_key(key)), ("PTTL", keep_key(key)), ("PTTL", record_key(key))]
    try:
        return age_from(*run_pipeline(client, commands))
    except redis.ResponseError:  # the user is not permitted to read the key, or its slot is moving
        return None


def find_result(url: str, key: bytes) -> Sighting | None:
    """Ask the server behind a URL for the state of a name's result."""
    with server_for(url, key) as server:
        result = read_result(server.client, key)
        return None if result is None else Sighting(result, time.monotonic())


def forget_if_unchanged(url: str, key: bytes, seen: Sighting) -> bool:
    """Delete a result, unless it has changed since it was seen. Return whether it was deleted.

    While the user decides, a commit may turn a withheld result into a stored one, or a colleague may reset
    the name, so that the function runs again. Every writer holds the name's lock, and so does this check.
    """
    lock = Lock(url, key, node_timeout=_NODE_TIMEOUT, blocking_timeout=_LOCK_WAIT)
    with lock.transaction(decode=False) as tx:
        current = find_result(url, key)
        is_unchanged = current is not None and current.is_same_as(seen)
        if is_unchanged:
            delete_record(tx, key)
    return is_unchanged
