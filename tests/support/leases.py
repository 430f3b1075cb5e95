"""Helpers for leases that an engine's watchdog renews."""

from __future__ import annotations

from collections.abc import Iterable

from redbolt._base import clock as _clock
from redbolt._base.clock import NEVER
from redbolt._redis.engine import Engine, Renewal, Settings, Votes, WakeEvent
from redbolt._redis.protocol.commands import ACQUIRE, EXTEND, Command
from redbolt._redis.protocol.quorum import GRANTED, drift_ns
from tests.support.requests import Grant

from .all_nodes import run_on_all
from .clients import SLACK, eventually, raw
from .requests import KEY, REQUEST_TIMEOUT, TOKEN, attempt
from .timing_checks import timing_check

LEASE = 30.0  # seconds: so long that a renewal is due only if a test moves the clock
RENEWAL_DUE = 11.0  # seconds after which a lease of length `LEASE` is due for renewal


class RenewedLease:
    """A lease, its renewal, and the wake event that reports its loss."""

    def __init__(
        self, engine: Engine, key: bytes, votes: Votes, renewal: Renewal, wake_event: WakeEvent
    ) -> None:
        self.engine = engine
        self.key = key
        self.token = votes.token
        self.votes = votes
        self.renewal = renewal
        self.wake_event = wake_event

    def is_notified(self) -> bool:
        """Whether the wake event was set."""
        return self.wake_event.wait(0)

    def left(self) -> float:
        """The remaining validity in seconds."""
        return (self.renewal.valid_until_ns - _clock.now_ns()) / 1e9

    def lost(self) -> int:
        """Wait until the lease is lost, and return the reason."""
        return eventually(lambda: self.renewal.lost, what="the lease is lost")

    def granted(self, times: int) -> None:
        """Wait until the lease was renewed at least ``times`` times."""
        eventually(lambda: self.renewal.renewed >= times, what=f"{self.key!r} was renewed {times} times")

    def renewed(self, times: int) -> None:
        """Wait until the lease was renewed exactly ``times`` times, and all nodes have replied."""
        eventually(
            lambda: self.renewal.renewed == times and not self.renewal.busy,
            what=f"{self.key!r} was renewed {times} times",
        )


def acquire_and_renew(
    engine: Engine,
    key: bytes = KEY,
    token: bytes | None = TOKEN,
    *,
    lease: float = LEASE,
    limit: float = REQUEST_TIMEOUT,
    held: float | None = None,
    age: float = 0.0,
    command: Command | None = EXTEND,
    restore: Command | None = ACQUIRE,
    await_replies: bool = True,
) -> RenewedLease:
    """Acquire a lock and start its renewal.

    Args:
        held: the lease is renewed for at most this many seconds; default None: no limit.
        age: the renewal starts as if the lock had been acquired this many seconds ago.
        await_replies: whether to wait first until all nodes have replied to the acquire.
    """
    votes = attempt(engine, key, token, lease=lease, limit=limit)
    with timing_check():
        assert votes.verdict == GRANTED, votes.outcomes()
    if await_replies:
        # If the test moves the clock while a reply is pending, that node counts as unresponsive.
        wait_for_replies(engine, votes.token)
    wake_event = engine.wake_event()
    lease_ms = round(lease * 1000)
    renewal = engine.renew(
        key,
        votes.token,
        Settings(
            lease_ms,
            len(engine.nodes) // 2 + 1,
            drift_ns(lease_ms, 0.01),
            int(limit * SLACK * 1e9),
            renew=command,
            restore=restore,
        ),
        Grant(votes.maybe_written, votes.started_ns - int(age * 1e9), votes.valid_until_ns),
        NEVER if held is None else votes.started_ns + int(held * 1e9),
        wake_event,
    )
    return RenewedLease(engine, key, votes, renewal, wake_event)


def wait_for_watchdog(engine: Engine) -> None:
    """Wait until the watchdog has done all renewals that are due."""
    # Renewals run in deadline order. This marker lease is due now, so it is renewed after all others that are
    # due.
    marker = acquire_and_renew(engine, b"marker:%d" % _clock.now_ns(), None, age=LEASE / 3)
    marker.renewed(1)
    marker.renewal.stop()
    engine.undo(marker.key, marker.token, marker.renewal.maybe_written)
    wait_for_replies(engine, marker.token)


def wait_for_replies(engine: Engine, token: bytes = TOKEN) -> None:
    """Wait until no write of this token is pending."""
    eventually(lambda: not engine.pending(token), what="all writes have been answered")


def key_ttl(target: object, key: bytes = KEY) -> float:
    """The TTL of a key on a server in seconds; below 0 if the key does not exist."""
    return int(raw(target, "PTTL", key)) / 1000  # type: ignore[arg-type]


def stored_tokens(targets: Iterable[object], key: bytes = KEY) -> list[bytes | None]:
    """The value of a key on each server."""
    return run_on_all(targets, "GET", key)
