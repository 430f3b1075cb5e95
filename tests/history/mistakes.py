"""Deliberate mistakes of the pure engine on real servers. A history must detect each of them."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Iterator
from contextlib import AbstractContextManager
from unittest import mock

from redbolt._pure import engine, loop_connections
from redbolt._redis.commands import ACQUIRE
from tests.simulation.mutants import MUTANTS, sent_as

__all__ = ["MISTAKES"]

_TAKE_MINE = b"""
if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.status_reply('OK') end
return redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])
"""


def _own_key() -> Iterator[AbstractContextManager[object]]:
    """Each thread always uses the same token, and a key that already holds it counts as a grant."""
    mine = threading.local()

    def token() -> bytes:
        if not hasattr(mine, "token"):
            mine.token = uuid.uuid4().hex.encode()
        return mine.token

    yield from sent_as(ACQUIRE, b"EVAL", _TAKE_MINE, b"1", 0, 1, 2)
    for module in (engine, loop_connections):
        yield mock.patch.object(module, "fresh_token", token)


MISTAKES = {
    **MUTANTS,
    "own-key": _own_key,
}
