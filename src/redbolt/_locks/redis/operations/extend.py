"""Extends the lease of a holder. Renewal and other extensions wait, so that nothing else writes the token."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from redbolt._base.arguments import Seconds, check_bool, milliseconds
from redbolt._base.clock import now_ns
from redbolt._locks.holders.callers import Caller
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.lease.loss_messages import explain_loss, missing_token_reason
from redbolt._locks.redis.operations import replication
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.operations.ownership import (
    lease_of_caller,
    require_lease,
    run_on_lease_engine,
    uses_other_engine,
)
from redbolt._locks.redis.operations.restore import restore_lease
from redbolt._locks.redis.operations.restore_throttle import (
    can_await_all,
    claim_lease_restore,
    return_restore_claim,
)
from redbolt._locks.redis.operations.ttl_write import send_ttl, warn_if_capped
from redbolt._locks.redis.operations.wait_for_renewal import wait_for_renewal
from redbolt._locks.redis.operations.write_order import Writer, run_in_order, run_shared
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import Operation, Sender
from redbolt._redis.engine.outcomes import unavailable_error
from redbolt._redis.protocol.quorum import GRANTED, REFUSED, drift_ns, validity_end_ns
from redbolt._redis.protocol.timeouts import max_timeout_ns, remaining_timeout_ns
from redbolt.errors import LockError

__all__ = ["extend", "reacquire", "restart_after_stall"]


def extend(
    lock: RedisLock, engine: Sender, caller: Caller, additional_time: Seconds, replace_ttl: bool
) -> Operation[bool]:
    """Add to the remaining time of the caller's lease, or replace it."""
    length_ms = milliseconds(additional_time, "additional_time")
    check_bool(replace_ttl, "replace_ttl")
    lease = require_lease(lock, lease_of_caller(lock, caller), "extend")
    ends_ns = 0  # not read from the lease afterwards, since a renewal may follow at once

    def ttl_ms_at(now: int) -> int:
        """Return the TTL to set at time ``now``, in milliseconds."""
        nonlocal ends_ns
        wanted_ms = length_ms
        if not replace_ttl:
            left_ns = lease._ttl_set_ns + lease._ttl_ms * 1_000_000 - now
            # Add the remaining time, rounded up to whole milliseconds.
            wanted_ms += (left_ns + 999_999) // 1_000_000
        if lease.renewed:
            wanted_ms = max(wanted_ms, lock._lease_terms.lease_ms)
        ends_ns = now + wanted_ms * 1_000_000
        return wanted_ms

    yield from _extend(lock, engine, lease, "extend", ttl_ms_at, replace_ttl)
    lease._note_extension(ends_ns)
    return True


def reacquire(lock: RedisLock, engine: Sender, caller: Caller) -> Operation[bool]:
    """Reset the caller's lease to its full length."""
    lease = require_lease(lock, lease_of_caller(lock, caller), "reacquire")
    length_ms = lock._lease_terms.lease_ms
    return (yield from _extend(lock, engine, lease, "reacquire", lambda now: length_ms, replace_ttl=True))


def restart_after_stall(lock: RedisLock, engine: Sender, lease: Lease) -> Operation[None]:
    """Give a new, fixed lease its full length back, after its grant has waited for a missing replica."""
    is_fixed = lock._lock_layout.has_holders and not lease.renewed
    if is_fixed and lease.held and replication.has_stalled(lease._engine, lease._ttl_set_ns):
        length_ms = lock._lease_terms.lease_ms
        with suppress(LockError):  # the caller checks whether the lease is still valid
            yield from _extend(lock, engine, lease, "acquire", lambda now: length_ms, replace_ttl=False)


def _extend(
    lock: RedisLock,
    engine: Sender,
    lease: Lease,
    verb: str,
    ttl_ms_at: Callable[[int], int],
    replace_ttl: bool,
) -> Operation[bool]:
    """Set the key's TTL after the earlier extensions of the lease have ended. Waiting calls that replace the
    TTL with the same value share one write.
    """
    if uses_other_engine(lock, lease, engine):
        return run_on_lease_engine(lock, lease, _extend, verb, ttl_ms_at, replace_ttl)
    writer = Writer(engine, lease.key, lease.value, lock._lock_profile.options.node_timeout_ns)
    write = _extend_with_renewal_paused(lock, engine, lease, writer, verb, ttl_ms_at, replace_ttl)
    if replace_ttl:
        request = lease, ttl_ms_at(now_ns()), lock._lock_profile, lock._lock_errors
        return run_shared(writer, engine, request, write)
    return run_in_order(writer, write)


def _extend_with_renewal_paused(
    lock: RedisLock,
    engine: Sender,
    lease: Lease,
    writer: Writer,
    verb: str,
    ttl_ms_at: Callable[[int], int],
    replace_ttl: bool,
) -> Operation[bool]:
    """Set the key's TTL while watchdog renewal is paused. Start again if another writer has gone ahead."""
    while True:
        yield from writer.wait(engine)
        began_ns = now_ns()
        renewal = lease.renewal
        try:
            if renewal is not None:
                renewal.pause()
                yield from wait_for_renewal(
                    lease, began_ns + max_timeout_ns(lock._lock_profile.options.node_timeout_ns)
                )
            if (yield from _set_ttl(lock, engine, lease, writer, verb, ttl_ms_at, replace_ttl)):
                return True
        finally:
            if renewal is not None:
                renewal.resume()


def _set_ttl(
    lock: RedisLock,
    engine: Sender,
    lease: Lease,
    writer: Writer,
    verb: str,
    ttl_ms_at: Callable[[int], int],
    replace_ttl: bool,
) -> Operation[bool]:
    """Set the key's TTL, and update the lease's validity from the replies. Return False if ``writer`` was
    skipped, because the replies then say nothing about the current TTL.
    """
    options = lock._lock_profile.options
    timeout_ns = options.node_timeout_ns
    # Measure the validity from before the request, because in a cluster the command may be sent in several
    # steps.
    began_ns = now = now_ns()
    while True:
        if not lease.held:
            raise _lease_ended_error(lock, lease, verb)
        length_ms = ttl_ms_at(now)
        valid_until_ns = _validity_end_ns(now, length_ms, options.drift_factor)
        write = now, length_ms, valid_until_ns, replace_ttl
        should_restore = claim_lease_restore(engine, lock._lock_spec, lease)
        awaits_all = should_restore and can_await_all(lock._lock_spec, lease._expiry_ns - now)
        votes = yield from send_ttl(lock, engine, lease, writer, write, timeout_ns, awaits_all)

        if _is_confirmed(lock, engine, lease, votes, verb, valid_until_ns):
            break
        if should_restore:
            return_restore_claim(lease)
        backoff = writer.backoff_if_queued(votes, began_ns, options.node_timeout_ns)
        if backoff is None:
            raise unavailable_error(engine, votes, lock._lock_spec, "cannot extend")
        yield backoff
        now = now_ns()
        timeout_ns = remaining_timeout_ns(options.node_timeout_ns, now - began_ns)

    if writer.is_skipped:
        return False
    lease._renew(now, length_ms, valid_until_ns)
    if lease.max_validity_ns is not None:  # a signal handler may have lowered this limit during `renew`
        lease._shorten(now + lease.max_validity_ns)
    if lease._has_unreported_cap:
        warn_if_capped(lease, valid_until_ns - now)
    if should_restore:
        yield from restore_lease(lock, engine, lease, votes, length_ms)
    return True


def _validity_end_ns(now: int, length_ms: int, drift_factor: float) -> int:
    drift = drift_ns(length_ms, drift_factor)
    if validity_end_ns(0, length_ms, drift) <= 0:
        raise ValueError(
            f"a lease of {length_ms} ms leaves no validity: it is shorter than the allowance for clock drift"
        )
    return validity_end_ns(now, length_ms, drift)


def _is_confirmed(
    lock: RedisLock, engine: Sender, lease: Lease, votes: Votes, verb: str, valid_until_ns: int
) -> bool:
    """Return whether a quorum has confirmed, in time, the TTL that was sent.

    Raises:
        LockNotOwned, LockLost: the lease was released during the request, or is lost.
    """
    is_confirmed = votes.verdict == GRANTED and votes.ended_ns < valid_until_ns
    is_gone = votes.verdict == REFUSED or (votes.verdict == GRANTED and not is_confirmed and not lease.held)
    if _is_released(lease):
        # Send no delete here. If it arrived first, the release would find no token and report a loss.
        raise _lease_ended_error(lock, lease, verb)
    if is_gone:
        lease._lose()
        lock._lock_spec.undo(engine, lease.value, lease._maybe_written)
        message = explain_loss(lease, f"lock {lock._server_key!r} is lost: {missing_token_reason(lease)}")
        raise lock._lock_errors.LockLost(message, lock._server_key)
    return is_confirmed


def _is_released(lease: Lease) -> bool:
    """Return whether a signal handler or another caller has begun to release the lease."""
    return not lease._is_claimed() and not lease._found_lost


def _lease_ended_error(lock: RedisLock, lease: Lease, verb: str) -> LockError:
    key = lock._server_key
    if _is_released(lease):
        return lock._lock_errors.LockNotOwned(f"cannot {verb} lock {key!r}: it was released meanwhile", key)
    message = explain_loss(lease, f"cannot {verb} lock {key!r}: its lease has ended")
    return lock._lock_errors.LockLost(message, key)
