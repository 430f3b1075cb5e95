"""Reads and deletes the server-side record of a job's last run."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Any

import redis

from redbolt._operations.once import record_key

__all__ = ["read_record", "reset_job", "times_of"]

_RECORD = re.compile(rb"(\d{1,14}) (\d{1,14})(?: (\d{1,14}))?")
# The suffix of the key that stores when the last run started; see once_release.lua.
_LAST = b":last"


def read_record(client: Any, name: bytes) -> bytes:
    """Read a job's run record from Redis, in the format that `times_of` parses. Return b"" if missing."""
    key = record_key(name)
    if not (record := _get(client, key)):
        return b""
    due, _, began = _get(client, key + _LAST).partition(b" ")
    return b"%b %b" % (record, began) if record.endswith(b" " + due) else record


def _get(client: Any, key: bytes) -> bytes:
    try:
        return client.get(key) or b""
    except redis.ResponseError:  # the user is not permitted to read the key
        return b""


def times_of(record: bytes) -> list[str | None]:
    """Return the earliest time the job may run, when it is due, and when its last successful run began."""
    found = _RECORD.fullmatch(record)
    free, due, began = map(int, found.groups(b"0")) if found else (0, 0, 0)
    return [
        f"{datetime.fromtimestamp(ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}" if ms else None
        for ms in (free, max(free, due), began)
    ]


def reset_job(client: Any, key: bytes) -> bool:
    """Delete the record of a job. Returns whether there was one."""
    return bool(client.delete(record_key(key)))
