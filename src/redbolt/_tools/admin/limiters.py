"""Reads and deletes the keys of a rate limiter. ``rate.lua`` describes their format."""

from __future__ import annotations

import struct
from bisect import bisect_right
from contextlib import suppress
from typing import Any, Final, NamedTuple

import redis

from redbolt._services.limiter.keys import claim_key, quota_key
from redbolt._tools.admin.held import Held, Usage, decode_key
from redbolt._tools.admin.servers import scan_prefix

__all__ = ["read_limiter", "reset_leftover_quotas", "reset_limiter"]

_BOOKING_STRUCT: Final = struct.Struct(">6d")


class _Booking(NamedTuple):
    """A member of the sorted set. Times are in microseconds; ``total`` is the sum of the weights so far."""

    at: float
    total: float
    created_at: float
    clock_setback: float
    period: float
    period_expires_at: float


def read_limiter(client: Any, key: bytes, held: Held) -> None:
    """Fill in ``held.limiter`` and ``held.quotas``, if the key is a rate limiter that the user can read."""
    with suppress(redis.ResponseError):
        held.limiter = _read_usage(client, key)
        if held.limiter is not None:
            usages = {
                name: _read_usage(client, found_key)
                for name, found_key in _scan_quota_keys(client, key).items()
            }
            held.quotas = {name: usage for name, usage in usages.items() if usage is not None}


def reset_limiter(client: Any, key: bytes) -> bool:
    """Delete all keys of a limiter. If the key is not a limiter, delete nothing and return False."""
    if _read_booking(client, key, -1) is None:
        return False
    client.delete(key, *_scan_quota_keys(client, key).values())
    with suppress(redis.ResponseError):  # the ACL user may have no access to this optional key
        client.delete(claim_key(key))
    return True


def reset_leftover_quotas(client: Any, key: bytes) -> bool:
    """Delete the quotas of a limiter whose own key is gone. Returns whether there were any."""
    try:
        quota_keys = {} if client.exists(key) else _scan_quota_keys(client, key)
    except redis.ResponseError, redis.ConnectionError:  # the ACL or a proxy may reject SCAN
        return False
    return bool(quota_keys and client.delete(*quota_keys.values()))


def _read_booking(client: Any, key: bytes, rank: int) -> _Booking | None:
    """Return the booking at a rank.

    Return None if there is none, if the key holds something else, or if the user is not permitted to read it.
    """
    try:
        members = client.zrange(key, rank, rank, withscores=True)
    except redis.ResponseError:
        return None
    if not members or len(members[0][0]) != _BOOKING_STRUCT.size:
        return None

    [(member, score)] = members
    booking = _Booking(*_BOOKING_STRUCT.unpack(member))
    is_valid = booking.total == score and booking.period > 0 and all(field.is_integer() for field in booking)
    return booking if is_valid else None


def _read_usage(client: Any, key: bytes) -> Usage | None:
    """Compute the usage by binary search, which reads only a few members of the sorted set.

    Concurrent bookings make the result approximate.
    """
    last = _read_booking(client, key, -1)
    if last is None:
        return None
    seconds, microseconds = client.time()
    now = max(seconds * 1e6 + microseconds + last.clock_setback, last.created_at)
    count = client.zcard(key)
    left_ms = client.pttl(key)

    def booking_at(rank: int) -> _Booking:
        return _read_booking(client, key, rank) or last

    def count_until(time: float) -> int:
        return bisect_right(range(count), time, key=lambda rank: booking_at(rank).at)

    expired = count_until(now - last.period)
    if not expired and booking_at(0).period < last.period:
        # The limiter's period has grown. Skip the oldest member, because its running total may include
        # bookings that were already deleted under the shorter period.
        expired = 1
    total_before = booking_at(expired - 1).total if expired else 0
    return Usage(
        period=last.period / 1e6,
        bookings=count - expired,
        used=int(last.total - total_before),
        ahead=count - count_until(now),
        booked_for=max(0.0, last.at - now) / 1e6,
        left=None if left_ms < 0 else left_ms / 1000,
    )


def _scan_quota_keys(client: Any, key: bytes) -> dict[str, bytes]:
    """Return a limiter's quota keys by quota name. There is no index of them, so this scans the server."""
    prefix = quota_key(key, "")
    found = scan_prefix(client, prefix)
    return {
        decode_key(found_key.removeprefix(prefix)): found_key
        for found_key in sorted(found)
        # A key with another colon belongs to a different limiter, whose name starts with this limiter's name.
        if b":" not in found_key.removeprefix(prefix) and _read_booking(client, found_key, -1) is not None
    }
