"""The names of a limiter's auxiliary keys. The main key is a sorted set of bookings; see ``rate.lua``.

The set has one member for each booking, whatever its weight; waiters of one process may share a booking. The
set expires when its last booking has left the longest window. The auxiliary keys are
``redbolt_quota:{name}:QUOTA`` and ``redbolt_claim:{name}``.
"""

from redbolt._redis.protocol.keys import related_key

__all__ = ["claim_key", "quota_key"]


def quota_key(key: bytes, quota: str) -> bytes:
    """Return the key that stores a quota's usage, in the same format as the limiter's main key."""
    return related_key("redbolt_quota", key) + b":" + quota.encode()


def claim_key(key: bytes) -> bytes:
    """Return the key that records which waiting process may reserve capacity next (the "claim").

    The key is a sorted set that holds the process's token, and expires within a second.
    """
    return related_key("redbolt_claim", key)
