"""Sends the write with which a holder sets the TTL of its lease.

A server may execute an unanswered write at any later time: after a timeout, a cancellation or a reset, and
after a longer write on another connection. These rules keep the key on a quorum for as long as `Lease.left`
says, and keep a late delete away from other holders:

1. Only a write that is meant to shorten the lease can lower the TTL. Renewals, nested acquires and extensions
   to a later end keep a longer TTL. A late copy then does no harm, so their failure sets no cap.
2. ``extend(replace_ttl=True)``, ``reacquire`` and a nested release are meant to shorten the lease if their
   end is earlier than one that was already sent. Such a write has a single variant. If it stays unanswered,
   however the call ends, it caps the lease: no later write counts for more than the TTL that it asked for.
   A lease logs one warning when the cap cuts it, unless renewal makes up for that.
3. On several nodes, a write of rule 1 goes first, and only the nodes that confirm it get the shortening. So a
   node that is down, hung or busy sets no cap, unless it fails between the two writes.
4. If a server refuses the script, the command's ``fallback`` sets the TTL exactly, as it does in the watchdog
   (rule 12 of `_redis.engine.contract`). Unless it is meant to shorten, it caps the lease only if it gets
   no quorum, or else any pause of one server could end such a user's lease early.
5. `Locker`, the manager style and redis-py's lock have no lease to cap. They always set the TTL exactly.
6. A token is deleted in the background only if it is unique. That excludes a caller's own token after
   ``install()`` and in the compat classes; see `redbolt.compat.redis_py._waiting.is_generated`.

`redbolt._locks.redis.operations.replication` has the rules for ``replicas=``.
"""

from __future__ import annotations

import logging

from redbolt._base.clock import now_ns
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations import replication
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.operations.senders import sender_for
from redbolt._locks.redis.operations.write_order import Writer
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import Operation, Request, RunNested, Sender, request_from
from redbolt._redis.engine.outcomes import met_failover
from redbolt._redis.engine.script_refusals import is_script_refused
from redbolt._redis.protocol.quorum import (
    FAULT,
    GRANTED,
    OPEN,
    REFUSED,
    UNDECIDED,
    YES,
    drift_ns,
    validity_end_ns,
)
from redbolt._redis.protocol.server_errors import is_permanent_rejection, is_server_state_error
from redbolt._redis.protocol.timeouts import EncodedTimeout

__all__ = ["TtlWrite", "send_ttl", "warn_if_capped"]

type TtlWrite = tuple[int, int, int, bool]
"""One write of a TTL: the time from which the TTL counts, the TTL in milliseconds, the end of the validity
that the write gives once it is confirmed, and whether the call may replace a later end. A named tuple would
slow down the "nested block" benchmark.
"""


def send_ttl(
    lock: RedisLock,
    engine: Sender,
    lease: Lease,
    writer: Writer | None,
    write: TtlWrite,
    timeout_ns: EncodedTimeout,
    awaits_all: bool,
) -> Operation[Votes]:
    """Send ``write``, and return the deciding votes. The caller records a confirmed TTL in the lease."""
    options = lock._lock_profile.options
    votes = engine.votes()
    votes.awaits_all = awaits_all

    started_ns, length_ms, _, may_shorten = write
    ends_ns = started_ns + length_ms * 1_000_000
    shortens = lease._note_write(ends_ns, may_shorten)
    command, args = lock._lock_layout.extend(lease, length_ms, shortens)
    request = request_from((votes, command, lock._server_key, args, options.quorum, timeout_ns, -1))
    if shortens:
        votes = yield from _shorten(lock, engine, lease, writer, request, write)
        request = request._replace(votes=votes)
    else:
        yield request
        if votes.verdict != GRANTED and met_failover(votes):
            yield request

    fallback = command.fallback
    if fallback is not None and votes.yes < len(engine.nodes):
        is_refused = yield from is_script_refused(engine, request, fallback, lease._max_wait_ns())
        if is_refused and lease.held:
            request = request._replace(votes=votes, command=fallback)
            if shortens:
                votes = yield from _shorten(lock, engine, lease, writer, request, write)
            else:
                yield from _send_exact_ttl(lease, writer, request, write, ignores_minority=True)

    if shortens and votes.verdict == GRANTED:
        lease._note_shortened(ends_ns)
    if lease._engine is not lock._lock_engine and votes.verdict == GRANTED:
        return (yield from _confirm_with_own_replicas(lock, lease, request, length_ms))
    return votes


def _confirm_with_own_replicas(
    lock: RedisLock, lease: Lease, granted: Request, length_ms: int
) -> Operation[Votes]:
    """Repeat a granted write through the lock's own engine, if that requires other replicas than the lease's.

    Return the votes of the repeat if it has failed, or else those of ``granted``.
    """
    if not replication.needs_own_replicas(lock._lock_engine, lease._engine):
        return granted.votes

    sender = sender_for(lease._caller, lock._lock_engine)
    command, args = lock._lock_layout.extend(lease, length_ms, False)
    repeat = granted._replace(votes=sender.votes(), command=command, args=args)
    yield RunNested(sender, _send(repeat))
    return granted.votes if repeat.votes.verdict == GRANTED else repeat.votes


def _send(request: Request) -> Operation[None]:
    yield request


def _shorten(
    lock: RedisLock, engine: Sender, lease: Lease, writer: Writer | None, request: Request, write: TtlWrite
) -> Operation[Votes]:
    """Send ``request``. On several nodes, repeat the present TTL first, and ask only those that confirm it.

    Return the votes of the write that has failed, or else those of the first, which show who lacks the token.
    Only the first write waits for replicas, since it gives them at least the new TTL.
    """
    node_count = len(engine.nodes)
    if node_count == 1:
        yield from _send_exact_ttl(lease, writer, request, write)
        return request.votes

    _, _, valid_until_ns, _ = write
    first = request.votes
    # If a node loses the token between the two writes, those that were not asked may still make a quorum.
    # After this many such losses, no quorum is left.
    for _ in range(node_count - request.quorum + 1):
        yield from _repeat_present_ttl(lock, lease, writer, request, write)
        if first.verdict != GRANTED or not lease._is_claimed():
            return first

        confirming = [index for index, (vote, _) in enumerate(first.outcomes()) if vote == YES]
        second = engine.votes()
        second.await_replicas(False)
        _await_all(second, lease)
        shortening = request._replace(votes=second).only_for(confirming, node_count)
        yield from _send_exact_ttl(lease, writer, shortening, write)
        if second.verdict == GRANTED and second.ended_ns < valid_until_ns:
            return first
        if second.verdict != REFUSED or not lease.held:
            break
    return second


def _repeat_present_ttl(
    lock: RedisLock, lease: Lease, writer: Writer | None, request: Request, write: TtlWrite
) -> Operation[None]:
    """Send the first write of the shortening ``request``, and leave the replies in its votes."""
    started_ns, length_ms, valid_until_ns, _ = write
    # Without scripts or PTTL, a late copy of this write replaces the TTL. So it must not be the short one.
    elapsed_ms = (started_ns - lease._ttl_set_ns) // 1_000_000
    present_ms = max(length_ms, lease._ttl_ms - elapsed_ms)
    command, args = lock._lock_layout.extend(lease, present_ms, False)
    lease._shorten(valid_until_ns)
    _await_all(request.votes, lease)

    if request.command is command.fallback:
        drift = drift_ns(present_ms, lock._lock_profile.options.drift_factor)
        present = started_ns, present_ms, validity_end_ns(started_ns, present_ms, drift), False
        yield from _send_exact_ttl(lease, writer, request._replace(args=args), present)
    else:
        yield request._replace(command=command, args=args)


def _await_all(votes: Votes, lease: Lease) -> None:
    votes.awaits_all = True
    votes.max_grace_ns = lease._max_wait_ns()


def _send_exact_ttl(
    lease: Lease, writer: Writer | None, request: Request, write: TtlWrite, ignores_minority: bool = False
) -> Operation[None]:
    """Send a write that can lower the TTL, and cap the lease if some node may execute it later."""
    started_ns, length_ms, valid_until_ns, _ = write
    votes = request.votes
    if writer is not None:
        writer.begin_shortening(lease, started_ns, valid_until_ns)
    lease._shorten(valid_until_ns)
    try:
        yield request
        if _may_run_late(votes) and not (ignores_minority and votes.verdict == GRANTED):
            lease._note_unanswered(started_ns, valid_until_ns)
        elif votes.verdict == UNDECIDED and lease.renewal is not None and lease.renewal.busy:
            # An earlier renewal still waits for replicas. Its TTL is replaced, so it must not count.
            lease._renew(started_ns, length_ms, min(valid_until_ns, lease._expiry_ns))
    except BaseException:
        lease._note_unanswered(started_ns, valid_until_ns)
        lease._shorten(valid_until_ns)
        raise
    lease._shorten(valid_until_ns)  # a signal handler may have extended the lease meanwhile


def _may_run_late(votes: Votes) -> bool:
    """Return whether some node may still execute the write."""
    for index, (vote, text) in enumerate(votes.outcomes()):
        if replication.is_unreplicated(vote, text):
            continue  # the primary has executed it, and its replicas keep the order of its writes
        was_sent = votes.maybe_written >> index & 1
        if vote == OPEN or (vote == FAULT and was_sent and not _is_rejection(text.encode())):
            return True
    return False


def _is_rejection(error: bytes) -> bool:
    return is_permanent_rejection(error) or is_server_state_error(error)


def warn_if_capped(lease: Lease, validity_ns: int) -> None:
    """Warn if a confirmed write has given less than its validity, and no renewal makes up for it."""
    cap_ns = lease.max_validity_ns
    if cap_ns is None or validity_ns <= cap_ns:
        return
    terms = lease.renewal_terms
    if terms is not None and terms.renewed and now_ns() + validity_ns - lease.acquired_ns <= terms.hold_ns:
        return
    lease._note_cap_reported()
    logging.getLogger("redbolt").warning(
        "lock %r is valid for only %.3f s after each extension, because a server has not answered a"
        " command that shortens its lease, and may still execute it",
        lease.key,
        cap_ns / 1e9,
    )
