"""Detects a crowd: so many processes race for one key that most of them lose at each release.

If each release wakes every process, a sale takes about twice as many requests as there are processes. So in a
crowd, a new waiter ignores changes of the key for a while. `redbolt.compat.redis_py._turns` applies all the
rules to redis-py's lock. redbolt's own locks have their queue, so their wait loop needs only rules 2 and 6.

Rules:

1. The library's loop makes every attempt, and each process polls at each ``sleep``. Exclusion, tokens,
   results and errors depend on no other rule.
2. Three lost races, each within 100 ms of the last, mark a key as crowded for two seconds. So does being
   behind in the queue. A holder that extends its lease now and then is no crowd.
3. In a crowd, the first waiter of a process joins a server-side queue once, without a reservation, and quits
   when its acquire ends. That queue has other keys than the queue of redbolt's locks.
4. The waiter ignores releases until it is first, but for at most 0.9 s, or half of its remaining timeout.
   Then it races, so it never times out without having competed.
5. The queue is optional. A slow or refused join never marks the server as failed, and takes the queue from no
   other key or lock. Joining and quitting respect the pool's limit and the client's timeout.
6. Without the queue's permissions, a new waiter backs off once instead, within the bound of rule 4. Lost
   races lengthen the backoff and each use shortens it, so several processes keep racing and the lock does not
   stay idle. redbolt's exclusive locks do the same, and poll every 100 ms meanwhile. Readers and semaphores
   never back off.

The backoff delays new waiters rather than those that have lost, which would lengthen the longest waits.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from redbolt._base.retry import jitter
from redbolt._redis.engine import Engine, on_close, on_idle

__all__ = ["Crowd", "RaceCounter", "crowd_of", "max_ignore_ns"]

_MS: Final = 1_000_000
_MIN_LOST_RACES: Final = 3
# Races that are further apart cost little, and may be the lease extensions of a single holder.
_MAX_RACE_INTERVAL_NS: Final = 100 * _MS
_CROWD_TTL_NS: Final = 2000 * _MS
_MAX_IGNORE_NS: Final = 900 * _MS
_TOLERATED_LOSSES: Final = 5  # the backoff grows only if an average acquire loses more races than this


class Crowd:
    """What this process knows about the other processes that wait for one key.

    Attributes:
        until_ns: the time until which the key counts as crowded.
        has_permissions: whether the user is known to have the queue permissions for the key.
        no_queue_until_ns: when to retry the server-side queue, after the server has refused it for the key.
    """

    until_ns = 0
    has_permissions = False
    no_queue_until_ns = 0
    _backoff_ns = 0
    _step_ns = 0

    def note_presence(self, now: int) -> None:
        """Record that several processes are waiting for the key."""
        if now >= self.until_ns:
            self._backoff_ns = 0  # it was fitted to an earlier crowd
        self.until_ns = now + _CROWD_TTL_NS

    def note_queue_refusal(self, retry_ns: int) -> None:
        """Stop using the queue for this key until ``retry_ns``. Other keys may have other permissions."""
        self.has_permissions = False
        self.no_queue_until_ns = retry_ns

    def note_lost_race(self, interval_ns: int) -> None:
        """Lengthen the backoff of later waiters, by half the time between two races."""
        self._step_ns = interval_ns // 2
        self._backoff_ns = min(self._backoff_ns + self._step_ns, _MAX_IGNORE_NS)

    def take_backoff_ns(self, time_left_ns: float) -> int:
        """Return how long a new waiter ignores changes of the key, if it cannot use the server-side queue."""
        backoff_ns = min(self._backoff_ns, max_ignore_ns(time_left_ns))
        # The proportional part evens out the backoffs of the processes, and so their shares of the lock.
        decrease_ns = _TOLERATED_LOSSES * self._step_ns + self._backoff_ns // 32
        self._backoff_ns = max(0, self._backoff_ns - decrease_ns)
        return backoff_ns - int(jitter(backoff_ns / 4))


@lru_cache(maxsize=256)
def crowd_of(engine: Engine, key: bytes) -> Crowd:
    """Return the record for a key. It outlives lock objects, which programs create for each use."""
    return Crowd()


class RaceCounter:
    """Counts the races that one acquire enters in quick succession. A race is an attempt that follows a
    change of the key.
    """

    _count = 0
    _last_ns = 0

    def note_race(self, crowd: Crowd, now: int) -> None:
        """Record that a race begins, which means that the acquire has lost all earlier races."""
        if now > self._last_ns + _MAX_RACE_INTERVAL_NS:
            self._count = 0
        if self._count >= _MIN_LOST_RACES:
            crowd.note_presence(now)
        if self._count > 0:
            crowd.note_lost_race(now - self._last_ns)
        self._count += 1
        self._last_ns = now


def max_ignore_ns(time_left_ns: float) -> int:
    """Return how long a waiter may ignore changes of the key, given the time until it gives up."""
    # With a smaller fraction, one slow round makes most waiters race, which keeps the next rounds slow.
    return int(min(_MAX_IGNORE_NS, time_left_ns / 2))


on_close(crowd_of.cache_clear)
on_idle(lambda is_surplus: crowd_of.cache_clear())
