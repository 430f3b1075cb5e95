"""Pipelined acquire: the next waiter's attempt blocks on the server, which saves one round trip per turn.

When a release reserves the lock for one waiter, it assigns a wake-up key to the following waiter. That waiter
sends a blocking pop on the wake-up key, pipelined with its usual token exchange. The next release reserves
the lock and writes to the wake-up key, so the server runs the exchange immediately. See also ``queue.lua``.

The grant is still the reply to the waiter's own attempt, and its validity is measured from before the attempt
was sent. If nothing writes to the wake-up key, the pop times out, the exchange is refused, and the waiter
waits for its notification.
"""

from __future__ import annotations

from typing import Final

from redbolt._redis.engine import Settings
from redbolt._redis.engine.drivers import LockSpec
from redbolt._redis.protocol.commands import HAND_OFF
from redbolt._redis.protocol.packing import pack_command
from redbolt._redis.protocol.timeouts import max_timeout_ns

__all__ = ["PipelinedAcquire", "pipelined_acquire_for"]

_MS: Final = 1_000_000
_POP_SECONDS: Final = b"0.05"
# Extra time to wait for the blocking pop. An idle server only times out the pop at its next timer tick:
# within 150 ms by default, or 1.05 s with ``hz 1``.
_ALLOWANCE_NS: Final = 250 * _MS
_MIN_NODE_TIMEOUT_NS: Final = 1000 * _MS
_MIN_LEASE_MS: Final = 3000
# The backoff after the first, second, and later consecutive refusals of a pipelined acquire.
_BACKOFFS_MS: Final = 250, 1000, 4000, 15_000, 60_000


class PipelinedAcquire:
    """The per-lock state for pipelined acquires. Waiters back off after a refusal, which means that the lock
    is held for long periods, or that the server or the user's permissions do not allow the blocking pop.

    Attributes:
        pop_commands: maps the number of a wake-up key, as sent in a notification, to the encoded BZPOPMIN
            command.
        exchange_settings: the settings for the token exchange that follows the pop.
        refusals: the number of consecutive pipelined acquires that were refused.
    """

    __slots__ = ("_backoff_until_ns", "_timeout_ns", "exchange_settings", "pop_commands", "refusals")

    def __init__(self, spec: LockSpec, keys: tuple[bytes, ...]) -> None:
        self.pop_commands = {
            b"%d" % number: pack_command((b"BZPOPMIN", key, _POP_SECONDS)) for number, key in enumerate(keys)
        }
        self._timeout_ns = max_timeout_ns(spec.node_timeout_ns) + _ALLOWANCE_NS
        self.exchange_settings = Settings(
            spec.lease_ms, spec.quorum, spec.drift_ns, self._timeout_ns, HAND_OFF
        )
        self.refusals = 0
        self._backoff_until_ns = 0

    def is_usable(self, now: int, until_ns: int) -> bool:
        """Return whether a waiter with the deadline ``until_ns`` may send a pipelined acquire now."""
        return self._backoff_until_ns <= now < until_ns - self._timeout_ns

    def note_refusal(self, now: int) -> None:
        """Record a failed pipelined acquire, and back off."""
        self._backoff_until_ns = now + _BACKOFFS_MS[min(self.refusals, len(_BACKOFFS_MS) - 1)] * _MS
        self.refusals += 1


def pipelined_acquire_for(
    spec: LockSpec, keys: tuple[bytes, ...], has_own_connection: bool
) -> PipelinedAcquire | None:
    """Return the `PipelinedAcquire` for these wake-up keys, or None if the connection is shared, or the lease
    or node timeout is too short for a blocking pop.
    """
    has_time = spec.lease_ms >= _MIN_LEASE_MS and max_timeout_ns(spec.node_timeout_ns) >= _MIN_NODE_TIMEOUT_NS
    return PipelinedAcquire(spec, keys) if has_own_connection and has_time else None
