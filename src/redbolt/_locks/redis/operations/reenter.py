"""Nested acquires and releases of a reentrant lock. Each acquire that is not yet released is a *hold*.

The server receives the total number of holds, not an increment or decrement. So it does not matter whether an
earlier command was lost or executed twice.

With ``confirm_reentry=False``, a nested acquire that needs no change to the lease is only counted locally,
without contacting the server.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from redbolt._base.clock import now_ns
from redbolt._base.retry import Retry
from redbolt._locks.redis.lease.holds import Hold, Terms
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.lease.loss_messages import explain_loss
from redbolt._locks.redis.operations import leases, replication
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.operations.ownership import run_on_lease_engine, uses_other_engine
from redbolt._locks.redis.operations.reports import report_loss
from redbolt._locks.redis.operations.restore import restore_lease
from redbolt._locks.redis.operations.restore_throttle import (
    can_await_all,
    claim_lease_restore,
    return_restore_claim,
)
from redbolt._locks.redis.operations.ttl_write import send_ttl, warn_if_capped
from redbolt._locks.redis.operations.wait_for_renewal import wait_for_renewal
from redbolt._locks.redis.operations.write_order import Writer, run_in_order
from redbolt._locks.redis.profile.layout import settings_for
from redbolt._locks.redis.profile.options import NEVER, AcquireOptions
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import Operation, Sender, Sleep
from redbolt._redis.engine.outcomes import unavailable_error
from redbolt._redis.protocol.quorum import GRANTED, REFUSED, UNDECIDED, drift_ns, validity_end_ns
from redbolt._redis.protocol.timeouts import max_timeout_ns, remaining_timeout_ns
from redbolt.errors import SetupError

__all__ = ["acquire_nested", "hold_count", "release_nested", "renew_with_terms"]

_hold_from: Final[Callable[[tuple[Any, ...]], Hold]] = partial(tuple.__new__, Hold)  # saves a Python call


def _set_count(lock: RedisLock, engine: Sender, lease: Lease, may_shorten: bool) -> Operation[Votes]:
    """Write the reentrant hold count to the server, and restart the lease with the combined settings of all
    holds. On success, update the watchdog.
    """
    if lease._caller.is_thread:  # only a task shares a reentrant lease, with the tasks that it has started
        return _write_count(lock, engine, lease, None, may_shorten)
    writer = Writer(engine, lease.key, lease.value, lock._lock_profile.spec.node_timeout_ns)
    return run_in_order(writer, _write_count(lock, engine, lease, writer, may_shorten))


def _write_count(
    lock: RedisLock, engine: Sender, lease: Lease, writer: Writer | None, may_shorten: bool
) -> Operation[Votes]:
    spec = lock._lock_profile.spec  # it has no key, but the lock's own spec is expensive to build
    timeout_ns = spec.node_timeout_ns
    if writer is not None and not writer.join():
        begun_ns = now_ns()
        yield from writer.wait(engine, begun_ns + max_timeout_ns(timeout_ns))
        timeout_ns = remaining_timeout_ns(timeout_ns, now_ns() - begun_ns)

    renewal = lease.renewal
    terms, until_ns, extended_ns = _combine_holds(lock, lease)
    try:
        if renewal is not None:
            renewal.pause()
        if renewal is not None and renewal.awaits_quorum:
            begun_ns = now_ns()
            yield from wait_for_renewal(lease, begun_ns + max_timeout_ns(timeout_ns))
            timeout_ns = remaining_timeout_ns(timeout_ns, now_ns() - begun_ns)

        # Measure the validity from here, because in a cluster the command may be sent in several steps.
        started_ns = now_ns()
        length_ms = terms.lease_ms
        drift = terms.drift_ns
        if extended_ns:
            length_ms, drift = _keep_extension(terms, extended_ns - started_ns)
        valid_until_ns = validity_end_ns(started_ns, length_ms, drift)
        write = started_ns, length_ms, valid_until_ns, may_shorten
        should_restore = spec.quorum > 1 and claim_lease_restore(engine, spec, lease)
        awaits_all = should_restore and can_await_all(spec, lease._expiry_ns - started_ns)
        votes = yield from send_ttl(lock, engine, lease, writer, write, timeout_ns, awaits_all)

        if votes.verdict == GRANTED and votes.ended_ns < valid_until_ns:
            if writer is None or not writer.is_skipped:
                lease._renew(started_ns, length_ms, valid_until_ns)
            if should_restore:
                yield from restore_lease(lock, engine, lease, votes, length_ms)
            _update_watchdog(lock, lease, terms, until_ns)
            if lease._has_unreported_cap:
                warn_if_capped(lease, valid_until_ns - started_ns)
        elif should_restore:
            return_restore_claim(lease)
        return votes
    finally:
        if renewal is not None and lease.renewal is renewal:
            renewal.resume()


def _keep_extension(terms: Terms, left_ns: int) -> tuple[int, int]:
    """Return a lease length that covers ``left_ns``, in milliseconds, and its drift allowance."""
    left_ms = left_ns // 1_000_000
    if left_ms <= terms.lease_ms:
        return terms.lease_ms, terms.drift_ns
    drift_factor = (terms.drift_ns - drift_ns(0, 0)) / (terms.lease_ms * 1_000_000)
    return left_ms, drift_ns(left_ms, drift_factor)


def _reenter(
    lock: RedisLock, engine: Sender, lease: Lease, retry: Retry, deadline_ns: int | None
) -> Operation[bool]:
    """Update the hold count on the server after a nested acquire, retrying if the server is unavailable.

    Returns:
        True if the hold was added; False if the lock was not held any more, or if its validity ended first.

    Raises:
        NodesUnavailable: the server could not be reached before the deadline, or within the allowed number of
            attempts.
        SetupError: the server rejects the command, and retrying cannot help.
    """
    is_held = lock._lock_steps.is_held
    tries = 0
    while is_held(lease):
        votes = yield from _set_count(lock, engine, lease, may_shorten=False)
        if votes.verdict == GRANTED and is_held(lease):
            return True
        # Stop if the servers refused, or if they confirmed only after the lease had expired.
        if votes.verdict != UNDECIDED:
            break

        tries += 1
        wake_ns = now_ns() + int(retry.pause(tries) * 1e9)
        is_last_try = retry.count is not None and tries >= retry.count
        is_too_late = deadline_ns is not None and wake_ns >= deadline_ns
        error = unavailable_error(engine, votes, lock._lock_spec, "cannot acquire")
        if isinstance(error, SetupError) or is_last_try or is_too_late:
            raise error
        yield Sleep(wake_ns)
    return False


def _hold_count(lock: RedisLock) -> int:
    """How many times the caller holds the lock, according to the local clock; 0 if it does not."""
    lease = lock.lease
    return lease.count if lease is not None and lease.held else 0


hold_count = property(_hold_count)


def acquire_nested(lock: RedisLock, engine: Sender, lease: Lease, options: AcquireOptions) -> Operation[bool]:
    """Re-enter a lock that the caller already holds. Return False if its lease turns out to be lost."""
    if lease._engine is not lock._lock_engine and uses_other_engine(lock, lease, engine):
        return (yield from run_on_lease_engine(lock, lease, acquire_nested, options))

    lease._caller.note_reentry(lease)
    retry, blocking, timeout, token = options
    if token is not None and token != lease.value:
        raise ValueError(
            "this caller holds the lock already, but with a different token: leave out token=, or pass the"
            " same one"
        )
    if not blocking:
        timeout = 0
    deadline_ns = None if timeout is None else now_ns() + int(timeout * 1e9)

    count = lease.count
    holds = lease.holds
    hold = _new_hold(lock, lease)
    try:
        lease._add_hold(hold)
        if hold.is_local or (yield from _reenter(lock, engine, lease, retry, deadline_ns)):
            if hold.on_lost is not None:
                if lease.renewal is None:
                    # The callback needs the watchdog, which is not monitoring this lease yet.
                    terms, until_ns, _ = _combine_holds(lock, lease)
                    _update_watchdog(lock, lease, terms, until_ns)
                leases.watch_for_loss(lease)
            return True
    except BaseException:
        # Undo the hold count, which may have been incremented before the exception or interrupt.
        lease._restore_holds(count, holds)
        raise

    lease._restore_holds(count, holds)
    _mark_lost(lock, engine, lease)
    leases.forget(lock, lease)
    report_loss(lock, lease)  # the caller goes on with a new lease
    return False


def _new_hold(lock: RedisLock, lease: Lease) -> Hold:
    """Create the `Hold` record for a nested acquire.

    It has the lock's ``on_lost``, unless that is registered already. With ``confirm_reentry=False`` it is
    local, and needs no request, if the lease is valid and already satisfies its settings.
    """
    terms = lock._lease_terms
    until_ns = NEVER if terms.hold_ns == NEVER else now_ns() + terms.hold_ns
    on_lost = lock._on_lost
    if on_lost is not None:
        on_lost = None if _is_listening(lock, lease) else lease._caller.wrap_on_lost(on_lost)

    options = lock._lock_profile.options
    covering = None if options.confirm_reentry else _covering_hold(lease, terms)
    engine = lock._lock_engine
    if lease._engine is not engine and replication.needs_own_replicas(engine, lease._engine):
        covering = None  # these replicas have not confirmed the lease yet
    if covering is None or lease._ttl_ms < terms.lease_ms or not lock._lock_steps.is_held(lease):
        return _hold_from((terms, until_ns, 0, on_lost, False))
    if covering.until_ns < until_ns:  # a local hold restarts neither the lease nor max_hold
        until_ns = covering.until_ns
    return _hold_from((terms, until_ns, 0, on_lost, True))


def _is_listening(lock: RedisLock, lease: Lease) -> bool:
    """Return whether a loss of the lease already calls this lock object's ``on_lost``."""
    terms = lock._lease_terms
    return lease._lock_object is lock or any(
        hold.terms is terms and hold.on_lost is not None for hold in lease.holds or ()
    )


def _covering_hold(lease: Lease, terms: Terms) -> Hold | None:
    """Return the record of an unreleased acquire whose lease length and renewal settings satisfy ``terms``,
    or None.
    """
    holds = lease.holds or []
    if holds and holds[-1].terms is terms:
        return holds[-1]
    for hold in reversed(holds):
        granted = hold.terms
        covers_renewal = not terms.renewed or (granted.renewed and granted.hold_ns >= terms.hold_ns)
        if covers_renewal and granted.lease_ms >= terms.lease_ms:
            return hold
    return None


def release_nested(lock: RedisLock, engine: Sender, lease: Lease) -> Operation[None]:
    """Release one nesting level of a reentrant lock: the level acquired with this lock object's settings.

    The server receives the total count, not a decrement, so it does not matter if this command is lost.
    """
    hold = lease._drop_hold(lock._lease_terms)
    if lock._lock_steps.is_held(lease):
        # An acquire that was only counted locally needs no request, provided that a remaining acquire has at
        # least the same lease length and renewal. That may not be so after out-of-order releases.
        if hold is not None and hold.is_local and _covering_hold(lease, hold.terms) is not None:
            return

        votes = yield from _set_count(lock, engine, lease, may_shorten=True)
        if votes.verdict != REFUSED:
            return

    lease._note_written_off()
    _mark_lost(lock, engine, lease)
    message = explain_loss(lease, f"lock {lock._server_key!r} was lost before it was released")
    raise lock._lock_errors.LockLost(message, lock._server_key)


def _combine_holds(lock: RedisLock, lease: Lease) -> tuple[Terms, int, int]:
    """Return settings that satisfy all unreleased acquires, the end of the renewal, and the end of their
    latest extension, or 0. The longest lease applies, and it is renewed if any acquire requested renewal.
    """
    holds = lease.holds or [Hold.of(lock._lease_terms)]
    longest = holds[0].terms
    until_ns = extended_ns = 0
    for hold in holds:
        terms = hold.terms
        if terms.lease_ms > longest.lease_ms:
            longest = terms
        if terms.renewed and hold.until_ns > until_ns:
            until_ns = hold.until_ns
        if hold.extended_ns > extended_ns:
            extended_ns = hold.extended_ns

    if until_ns and not longest.renewed:
        longest = longest._replace(renewed=True)
    return longest, until_ns or NEVER, extended_ns


def _update_watchdog(lock: RedisLock, lease: Lease, terms: Terms, until_ns: int) -> None:
    """Make the watchdog follow a result of `_combine_holds`."""
    current = lease.renewal_terms
    if current is not terms and (current is None or current[:3] != terms[:3]):
        lease._stop_renewal()
        if terms.renewed or lease._listeners:
            renew_with_terms(lock, lease, terms, until_ns)
    elif terms.renewed and lease.renewal is not None:
        lease.renewal.bound(until_ns)


def renew_with_terms(lock: RedisLock, lease: Lease, terms: Terms, until_ns: int) -> None:
    """Register a lease with the watchdog, using settings other than those it was acquired with. The watchdog
    either renews the lease or only monitors its expiry.
    """
    options = lock._lock_profile.options
    grant = lease._as_grant()
    length_ms = lease._ttl_ms

    if terms.renewed:
        replication.warn_if_renewals_are_unconfirmed(lock, lease)

    settings = settings_for(type(lock._lock_layout), terms, options.quorum, options.node_timeout_ns)
    renewal = leases.renew(lease, terms, settings, grant, until_ns)

    # The lengths differ if the lease was extended, or was acquired through another lock object.
    if length_ms != terms.lease_ms:
        renewal.note(grant.started_ns, length_ms, grant.valid_until_ns)
    cap_ns = lease.max_validity_ns
    if cap_ns is not None:
        renewal.note_unanswered(cap_ns)
        # It may have renewed already.
        renewal.shorten(max(grant.valid_until_ns, renewal.started_ns + cap_ns))


def _mark_lost(lock: RedisLock, engine: Sender, lease: Lease) -> None:
    """Mark a lease as lost, and delete its token from any server that still has it."""
    lease._lose()
    lock._lock_spec.undo(engine, lease.value, lease._maybe_written)
