"""The key from which ``redbolt who`` computes a result's age.

A record has no room for a timestamp that 0.12.1 would skip. So a second key holds ``keep`` in milliseconds,
and expires together with the record. The age is ``keep`` minus the time to live, all on the server's clock.
Until there is a record, the key holds the run's note; see `redbolt._services.idempotent.notes`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from redbolt._base.arguments import milliseconds
from redbolt._redis.protocol.keys import related_key
from redbolt._services.idempotent.records import record_key

if TYPE_CHECKING:
    from redbolt._locks.redis.transaction.block import BlockTransaction

__all__ = ["EXPIRY_TOLERANCE", "age_from", "delete_record", "keep_key", "set_record"]

EXPIRY_TOLERANCE: Final = 1.0
"""The seconds by which two readings of one expiry may differ, because of latency or a slot migration."""


def keep_key(key: bytes) -> bytes:
    """Return the key that holds ``keep`` for a lock's record.

    It has the prefix of a transaction's receipts, the only one under which every ACL user of `idempotent` may
    write further keys.
    """
    return related_key("redbolt_commit", key) + b":keep"


def set_record(tx: BlockTransaction[bytes], key: bytes, record: bytes, keep: float) -> None:
    """Store the record of the lock ``key`` for ``keep`` seconds, with an age of zero."""
    tx.set(record_key(key), record, keep)
    tx.set(keep_key(key), milliseconds(keep, "keep"), keep)


def delete_record(tx: BlockTransaction[bytes], key: bytes) -> None:
    """Delete the record or note of the lock ``key``. The transaction's first result tells if one existed."""
    tx.run("DEL", record_key(key), keep_key(key))


def age_from(keep: bytes | None, keep_ttl_ms: int, record_ttl_ms: int) -> float | None:
    """Return a record's age in seconds, from the value of its `keep_key` and the PTTL of both keys.

    Return None unless the keys expire together. They do not if 0.12.1 has stored the record, or if somebody
    has changed its expiry.
    """
    if keep is None or not keep.isdigit() or min(keep_ttl_ms, record_ttl_ms) < 0:
        return None
    if abs(keep_ttl_ms - record_ttl_ms) > EXPIRY_TOLERANCE * 1000:
        return None
    return max(0, int(keep) - keep_ttl_ms) / 1000
