"""The holder of a reentrant lock acquires it again, or releases it once.

The server receives the total number of holds, not an increment or decrement. So it does not matter whether an
earlier command was lost or executed twice.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import TypeAlias

from redbolt._base.clock import now_ns
from redbolt._engine import Votes
from redbolt._engine.drivers import LockSpec, Round, Sender, Sleep, Step
from redbolt._engine.outcomes import unavailable_error
from redbolt._operations.wait_for_renewal import wait_for_renewal
from redbolt._redis.commands import Command
from redbolt._redis.quorum import GRANTED, UNDECIDED, drift_ns, validity_end_ns
from redbolt._redis.timeouts import longest_ns
from redbolt.errors import SetupError
from redbolt.lease import Lease
from redbolt.retry import Retry

__all__ = ["Extend", "reenter", "set_count"]

Extend: TypeAlias = Callable[[Lease, int], tuple[Command, tuple[bytes, ...]]]
"""`redbolt._profile.layout.Layout.extend`"""


def set_count(
    engine: Sender, target: LockSpec, lease: Lease, extend: Extend, start_renewal: Callable[[], object]
) -> Generator[Step, None, Votes]:
    """Set the hold count and the TTL on the server to the count of the lease and the lease length of
    ``target``. The TTL is not set shorter than a remaining hold has extended it to. Then ``engage()`` has the
    agent renew the lease accordingly.
    """
    renewal = lease.renewal
    extended_ns = max([hold.extended_ns for hold in lease.holds or ()], default=0)
    left_ms = (extended_ns - now_ns()) // 1_000_000
    if left_ms > target.lease_ms:
        factor = (target.drift_ns - drift_ns(0, 0)) / (target.lease_ms * 1_000_000)
        target = target._replace(lease_ms=left_ms, drift_ns=drift_ns(left_ms, factor))
    try:
        if renewal is not None:
            renewal.pause()
            yield from wait_for_renewal(lease, now_ns() + longest_ns(target.node_timeout_ns))
        lease.shorten(validity_end_ns(now_ns(), target.lease_ms, target.drift_ns))
        votes = engine.votes()
        command, args = extend(lease, target.lease_ms)
        yield Round(votes, command, target.key, args, target.quorum, target.node_timeout_ns)
        valid_until_ns = validity_end_ns(votes.started_ns, target.lease_ms, target.drift_ns)
        if votes.verdict == GRANTED and votes.ended_ns < valid_until_ns:
            lease.renew(votes.started_ns, target.lease_ms, valid_until_ns)
            start_renewal()
        elif votes.verdict == UNDECIDED and votes.maybe_written:
            lease.doubt(votes.started_ns, valid_until_ns)
        return votes
    finally:
        if renewal is not None and lease.renewal is renewal:
            renewal.resume()


def reenter(
    engine: Sender,
    target: LockSpec,
    lease: Lease,
    retry: Retry,
    deadline_ns: int | None,
    extend: Extend,
    start_renewal: Callable[[], object],
) -> Generator[Step, None, bool]:
    """Add one hold. If that fails, the caller restores the count.

    Returns:
        True if the hold was added; False if the lock was not held any more, or if its validity ended first.

    Raises:
        NodesUnavailable: the server could not be reached before the deadline, or within the allowed number of
            attempts.
        SetupError: the server does not permit it, and waiting cannot help.
    """
    tries = 0
    lease.count += 1
    while lease.held:
        votes = yield from set_count(engine, target, lease, extend, start_renewal)
        if votes.verdict == GRANTED and lease.held:
            return True
        if votes.verdict != UNDECIDED:  # refused, or too late: no validity is left
            break
        tries += 1
        wake_ns = now_ns() + int(retry.pause(tries) * 1e9)
        over = retry.count is not None and tries >= retry.count
        error = unavailable_error(engine, votes, target, "cannot acquire")
        if isinstance(error, SetupError) or over or (deadline_ns is not None and wake_ns >= deadline_ns):
            raise error
        yield Sleep(wake_ns)
    return False
