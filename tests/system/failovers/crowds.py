"""Imitates the other processes of a crowd, which would need more CPUs than a test machine has."""

from __future__ import annotations

import itertools
import threading
import time
from contextlib import suppress

import redis

from tests.system.failovers.agreements import Observer
from tests.system.failovers.background import Background
from tests.system.failovers.servers import PREFIX, STEP_TIMEOUT, ask

CROWDED = f"{PREFIX}crowded"
RUSH = 0.4  # seconds in which the workers lose each race
LULL = 0.6  # seconds between two rushes
HOLD = 0.025
LAST_HOLD = 0.15  # so that a failover can begin while the lock is taken

_HAND_OVER = """
local holder = redis.call('GET', KEYS[1])
if not holder or holder:find('^contender') then
    redis.call('SET', KEYS[1], 'contender' .. ARGV[1], 'PX', 3000)
end
"""
_RELEASE = """
if (redis.call('GET', KEYS[1]) or ''):find('^contender') then redis.call('DEL', KEYS[1]) end
"""


class Crowd(Background):
    """Passes the crowded lock from one holder to the next, in rushes, during a ``with`` block."""

    def __init__(self, observer: Observer) -> None:
        super().__init__()
        self._observer = observer
        self._tokens = itertools.count()
        self._has_rushed = threading.Event()

    def wait_for_peak(self) -> None:
        """Return at the end of a rush, when the lock is still taken and the workers have queued for it."""
        self._has_rushed.clear()
        if not self._has_rushed.wait(STEP_TIMEOUT):
            raise TimeoutError("the crowd has had no rush")

    def _run(self) -> None:
        while not self._has_ended.wait(LULL):
            end = time.monotonic() + RUSH
            while time.monotonic() < end and not self._has_ended.wait(HOLD):
                self._evaluate(_HAND_OVER)
            self._has_ended.wait(HOLD)
            self._has_rushed.set()
            self._has_ended.wait(LAST_HOLD)
            self._evaluate(_RELEASE)

    def _evaluate(self, script: str) -> None:
        if agreement := self._observer.current:
            with suppress(redis.RedisError):
                ask(agreement.primary, "EVAL", script, 1, CROWDED, next(self._tokens))
