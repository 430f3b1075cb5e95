"""Records recent deletes that removed their token after the caller had stopped waiting.

All engines share the list, since a cluster may retry a delete through the engine of another server.

Counterparts: _core/late_deletes.pxi.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from redbolt._base.clock import now_ns
from redbolt._base.snapshots import snapshot

__all__ = ["has_late_delete", "note_late_delete"]

# Each entry is (hash of the key and token, time of the delete).
_recent_deletes: Final[deque[tuple[int, int]]] = deque(maxlen=1024)


def note_late_delete(key: bytes, token: bytes) -> None:
    _recent_deletes.append((hash((key, token)), now_ns()))


def has_late_delete(key: bytes, token: bytes, since_ns: int) -> bool:
    wanted = hash((key, token))
    return any(deleted == wanted and at_ns >= since_ns for deleted, at_ns in snapshot(_recent_deletes))
