"""Shared by the tests of the replacement for redis-py's lock."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

import redis
import redis.lock
from redis.backoff import NoBackoff

Make: TypeAlias = Callable[..., Any]
Connect: TypeAlias = Callable[..., redis.Redis]


SPY = "redis.call('rpush', 'spy', KEYS[1], unpack(ARGV)) return %d"


class Counting(NoBackoff):
    """A back-off that has state."""

    computed = 0

    def __init__(self) -> None:
        super().__init__()
        self.failures = 0

    def compute(self, failures: int) -> float:
        Counting.computed += 1
        self.failures = failures
        return 0.0
