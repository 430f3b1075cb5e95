"""Reads and deletes the server-side record of a job's last run."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Any

import redis

from redbolt._locks.redis.operations.once import record_key

__all__ = ["parse_run_times", "read_record", "reset_job"]

_RECORD_PATTERN = re.compile(rb"(\d{1,14}) (\d{1,14})(?: (\d{1,14}))?")
# The suffix of the key that stores when the last run started; see once_release.lua.
_LAST_RUN_SUFFIX = b":last"


def read_record(client: Any, name: bytes) -> bytes:
    """Read a job's run record from Redis, in the format that `parse_run_times` parses. Return b""
    if missing.
    """
    key = record_key(name)
    if not (record := _get_or_empty(client, key)):
        return b""
    due, _, began = _get_or_empty(client, key + _LAST_RUN_SUFFIX).partition(b" ")
    return b"%b %b" % (record, began) if record.endswith(b" " + due) else record


def _get_or_empty(client: Any, key: bytes) -> bytes:
    try:
        return client.get(key) or b""
    except redis.ResponseError:  # the user is not permitted to read the key
        return b""


def parse_run_times(record: bytes) -> list[str | None]:
    """Return the earliest time the job may run, when it is due, and when its last successful run began."""
    match = _RECORD_PATTERN.fullmatch(record)
    earliest, due, began = map(int, match.groups(b"0")) if match else (0, 0, 0)
    return [
        f"{datetime.fromtimestamp(ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}" if ms else None
        for ms in (earliest, max(earliest, due), began)
    ]


def reset_job(client: Any, key: bytes) -> bool:
    """Delete the record of a job. Returns whether there was one."""
    return bool(client.delete(record_key(key)))
