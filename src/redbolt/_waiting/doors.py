"""The attempt ahead: the next waiter's attempt waits at the server, so that a turn takes a round trip less.

The release that reserves the lock for one waiter tells the waiter behind it at which *door* to wait. That one
sends a blocking pop of the door's key, and its usual exchange in the same packet. The next release reserves
the lock and opens the door, and the server executes the exchange at once. See also ``queue.lua``.

The grant is still the reply to the waiter's own attempt, and is valid from before that was sent. If the door
stays shut, the pop ends by itself, the exchange is refused, and the waiter waits for its message.
"""

from __future__ import annotations

from typing import Final

from redbolt._engine import Settings
from redbolt._engine.drivers import LockSpec
from redbolt._redis.commands import HAND_OFF
from redbolt._redis.packing import pack_command
from redbolt._redis.timeouts import longest_ns

__all__ = ["Doors", "doors_for"]

_MS: Final = 1_000_000
_POP_SECONDS: Final = b"0.05"
# An idle server ends the pop at its next tick: within 150 ms by default, and within 1.05 s with ``hz 1``.
_ALLOWANCE_NS: Final = 250 * _MS
_MIN_NODE_TIMEOUT_NS: Final = 1000 * _MS
_MIN_LEASE_MS: Final = 3000
_PAUSES_MS: Final = 250, 1000, 4000, 15_000, 60_000  # after each refusal in a row


class Doors:
    """What the waiters of one lock need for attempts ahead. After a refusal they make none for a while, since
    the blocks are long, or the server or the user cannot wait at a door.

    Attributes:
        pops: the packed command that waits at each door, by the door's number in a message.
        exchanging: the settings of an exchange that follows such a command.
        refusals: how many attempts ahead were refused since the last one that was granted.
    """

    __slots__ = ("_longest_ns", "_paused_until_ns", "exchanging", "pops", "refusals")

    def __init__(self, spec: LockSpec, keys: tuple[bytes, ...]) -> None:
        self.pops = {
            b"%d" % number: pack_command((b"BZPOPMIN", key, _POP_SECONDS)) for number, key in enumerate(keys)
        }
        self._longest_ns = longest_ns(spec.node_timeout_ns) + _ALLOWANCE_NS
        self.exchanging = Settings(spec.lease_ms, spec.quorum, spec.drift_ns, self._longest_ns, HAND_OFF)
        self.refusals = 0
        self._paused_until_ns = 0

    def are_usable(self, now: int, until_ns: int) -> bool:
        """Whether a waiter that gives up at ``until_ns`` may make an attempt ahead now."""
        return self._paused_until_ns <= now < until_ns - self._longest_ns

    def note_refusal(self, now: int) -> None:
        """Record that an attempt ahead was not granted."""
        self._paused_until_ns = now + _PAUSES_MS[min(self.refusals, len(_PAUSES_MS) - 1)] * _MS
        self.refusals += 1


def doors_for(spec: LockSpec, keys: tuple[bytes, ...], has_own_connection: bool) -> Doors | None:
    """The doors with these keys; None if the waiters of this lock cannot afford to wait at one."""
    has_time = spec.lease_ms >= _MIN_LEASE_MS and longest_ns(spec.node_timeout_ns) >= _MIN_NODE_TIMEOUT_NS
    return Doors(spec, keys) if has_own_connection and has_time else None
