"""The servers of a cell, and the time that passes for them and for redbolt."""

from __future__ import annotations

import time

from tests.support.clients import raw

PERMITS = b":timeout"  # a semaphore keeps the ends of its leases in a sorted set with this suffix


def seconds_kept(node, key: str) -> float:
    """How much longer a server keeps the lock or the permit."""
    if latest := raw(node, "ZRANGE", b"{%s}%s" % (key.encode(), PERMITS), -1, -1, "WITHSCORES"):
        return max(0, float(latest[1]) / 1000 - time.time())
    return max(0, raw(node, "PTTL", key) / 1000)


def count_in_info(node, section: str, name: str, field: str) -> int:
    """A counter of ``INFO commandstats`` or ``INFO errorstats``."""
    return raw(node, "INFO", section).get(name, {}).get(field, 0)


_AGE_KEYS = """
for _, key in ipairs(redis.call('KEYS', '*')) do
    if string.sub(key, -#ARGV[2]) == ARGV[2] and redis.call('TYPE', key).ok == 'zset' then
        for _, permit in ipairs(redis.call('ZRANGE', key, 0, -1)) do
            redis.call('ZINCRBY', key, -ARGV[1], permit)
        end
    end
    local ttl = redis.call('PTTL', key)
    if ttl > 0 then redis.call('PEXPIRE', key, ttl - ARGV[1]) end
end
"""


class Time:
    """redbolt's clock, and the TTLs on the servers, which have to follow it."""

    def __init__(self, clock) -> None:
        self._clock, self._moved = clock, 0.0

    def now(self) -> float:
        return time.monotonic() + self._moved

    def advance(self, seconds: float, nodes=()) -> None:
        """Move the clock, and make the keys on ``nodes`` older by as much."""
        for node in nodes:
            raw(node, "EVAL", _AGE_KEYS, 0, int(seconds * 1000), PERMITS)
        self._moved += seconds
        self._clock(seconds)
