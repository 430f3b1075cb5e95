"""The holder extends its lease. Nothing else writes the token meanwhile."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any

from redbolt._base.arguments import Seconds, check_bool, milliseconds
from redbolt._base.clock import now_ns
from redbolt._engine.drivers import Round, Sender, Step
from redbolt._engine.outcomes import unavailable_error
from redbolt._holders.states import HolderState
from redbolt._operations.state import LockState
from redbolt._operations.wait_for_renewal import wait_for_renewal
from redbolt._redis.quorum import GRANTED, REFUSED, drift_ns, validity_end_ns
from redbolt._redis.timeouts import longest_ns
from redbolt.lease import Lease

__all__ = ["extend", "reacquire"]


def extend(
    lock_state: LockState, engine: Sender, state: HolderState, additional_time: Seconds, replace_ttl: bool
) -> Generator[Step, Any, bool]:
    """Add to the remaining time of the caller's lease, or replace it."""
    length_ms = milliseconds(additional_time, "additional_time")
    check_bool(replace_ttl, "replace_ttl")
    lease = lock_state.required(lock_state.lease_of_caller(state), "extend")

    def length(now: int) -> int:
        if not lease.held:
            raise lock_state.errors.LockLost(
                f"cannot extend lock {lock_state.key!r}: its lease has ended", lock_state.key
            )
        wanted_ms = length_ms
        if not replace_ttl:
            wanted_ms += -(-(lease.started_ns + lease.length_ms * 1_000_000 - now) // 1_000_000)
        return max(wanted_ms, lock_state.options.terms.lease_ms) if lease.renewed else wanted_ms

    done = yield from _without_renewals(lock_state, engine, lease, length)
    if lease.holds:  # the extension belongs to the last hold
        extended_ns = lease.started_ns + lease.length_ms * 1_000_000
        lease.holds = [*lease.holds[:-1], lease.holds[-1]._replace(extended_ns=extended_ns)]
    return done


def reacquire(lock_state: LockState, engine: Sender, state: HolderState) -> Generator[Step, Any, bool]:
    """Reset the caller's lease to its full length."""
    lease = lock_state.required(lock_state.lease_of_caller(state), "reacquire")

    def length(now: int) -> int:
        if not lease.held:
            raise lock_state.errors.LockLost(
                f"cannot reacquire lock {lock_state.key!r}: its lease has ended", lock_state.key
            )
        return lock_state.options.terms.lease_ms

    return (yield from _without_renewals(lock_state, engine, lease, length))


def _without_renewals(
    lock_state: LockState, engine: Sender, lease: Lease, length: Callable[[int], int]
) -> Generator[Step, Any, bool]:
    """Set the TTL of the key while renewal by the agent is paused."""
    if lock_state.is_foreign(lease):
        return bool((yield lock_state.through_engine_of(lease, _without_renewals, lease, length)))
    renewal = lease.renewal
    try:
        if renewal is not None:
            renewal.pause()
            yield from wait_for_renewal(lease, now_ns() + longest_ns(lock_state.options.node_timeout_ns))
        now = now_ns()
        return (yield from _set_ttl(lock_state, engine, lease, length(now), now))
    finally:
        if renewal is not None:
            renewal.resume()


def _set_ttl(
    lock_state: LockState, engine: Sender, lease: Lease, length_ms: int, now: int
) -> Generator[Step, Any, bool]:
    options = lock_state.options
    drift = drift_ns(length_ms, options.drift_factor)
    if validity_end_ns(0, length_ms, drift) <= 0:
        raise ValueError(f"{length_ms} ms leave no validity: clock drift alone takes more")
    valid_until_ns = validity_end_ns(now, length_ms, drift)  # a cluster may get the command in parts
    lease.shorten(valid_until_ns)
    votes = lock_state.spec.confirmed(engine)
    command, args = lock_state.layout.extend(lease, length_ms)
    try:
        yield Round(votes, command, lock_state.key, args, options.quorum, options.node_timeout_ns)
    except BaseException:
        lease.note_unanswered(now, valid_until_ns)
        raise
    if votes.verdict == GRANTED and votes.ended_ns < valid_until_ns:
        lease.renew(now, length_ms, valid_until_ns)
        return True
    if votes.verdict == REFUSED or (votes.verdict == GRANTED and not lease.held):
        lease.lose()
        lock_state.spec.undo(engine, lease.value, lease.maybe_written)
        raise lock_state.errors.LockLost(
            f"lock {lock_state.key!r} is lost: its token is gone from the servers", lock_state.key
        )
    if votes.maybe_written:
        lease.note_unanswered(now, valid_until_ns)
    raise unavailable_error(engine, votes, lock_state.spec, "cannot extend")
