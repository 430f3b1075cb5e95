"""Releases a lease: hands it off, or deletes its token until a quorum has confirmed that."""

from __future__ import annotations

from redbolt._base.clock import now_ns
from redbolt._engine import Votes
from redbolt._engine.drivers import LockSpec, Operation, Round, Sender, Sleep
from redbolt._engine.outcomes import causes
from redbolt._holders.callers import ANYBODY
from redbolt._holders.unanswered_release import IN_DOUBT, Finding, Outcome, judge_release
from redbolt._operations import leases
from redbolt._operations.hand_off import hand_off
from redbolt._operations.lock_object import RedisLock
from redbolt._operations.ownership import is_foreign, required, through_engine_of
from redbolt._operations.reenter import release_once
from redbolt._operations.wait_for_renewal import wait_for_renewal
from redbolt._redis.commands import EXISTS, RELEASE, UNDO_HAND_OFF, Command
from redbolt._redis.quorum import GRANTED, REFUSED
from redbolt._redis.timeouts import longest_ns, shortened_ns
from redbolt.errors import LockLost, ReleaseUnconfirmed
from redbolt.lease import Lease

__all__ = ["after_hang_up", "in_doubt", "is_only_queued", "judge_delete", "release", "repeat_delete"]

_BEHIND = "queued behind"  # the engine's cause for a node whose reply another thread will read
_CLOSED = "the server closed the connection"
_PAUSE_NS = 1_000_000


def after_hang_up(
    call: tuple[Command, tuple[bytes, ...]], votes: Votes
) -> tuple[Command, tuple[bytes, ...]] | None:
    """The same delete as a script, if a node has closed the connection on a release. Proxies do that on a
    native variant that they do not know.
    """
    if call[0] is RELEASE and any(text == _CLOSED for _, text in votes.outcomes()):
        return UNDO_HAND_OFF, call[1] * 2
    return None


def is_only_queued(engine: Sender, votes: Votes) -> bool:
    """Whether no node has failed: a delete has only followed a write whose reply another thread reads."""
    reasons = causes(engine, votes).values()
    return bool(reasons) and all(text.startswith(_BEHIND) for text in reasons)


def judge_delete(engine: Sender, spec: LockSpec, finding: Finding, started_ns: int) -> Operation[Outcome]:
    """`judge_release`. Where it leaves a doubt, the nodes are asked whether somebody else has the key, within
    the node timeout of the release that began at ``started_ns``.
    """
    spent_ns = now_ns() - started_ns
    if judge_release(finding) is Outcome.UNCONFIRMED and spent_ns < longest_ns(spec.node_timeout_ns):
        votes, enough = engine.votes(), len(engine.nodes) - spec.quorum + 1
        yield Round(votes, EXISTS, spec.key, (), enough, shortened_ns(spec.node_timeout_ns, spent_ns))
        finding = finding._replace(is_undisputed=votes.verdict == REFUSED)
    return judge_release(finding)


def in_doubt(spec: LockSpec) -> ReleaseUnconfirmed:
    """The error for `Outcome.UNCONFIRMED`."""
    return spec.errors.ReleaseUnconfirmed(
        f"the release of lock {spec.key!r} could not be confirmed ({IN_DOUBT})", spec.key
    )


def repeat_delete(
    engine: Sender,
    spec: LockSpec,
    drop: tuple[Command, tuple[bytes, ...]],
    maybe_written: int,
    votes: Votes,
    started_ns: int,
) -> Operation[Votes]:
    """Continue after a delete that no quorum confirmed.

    Only nodes whose reply another thread will read are asked again at once: that reply arrives in a moment.
    So are proxies, see `after_hang_up`. All other nodes have had their full time.

    Returns:
        The votes of the confirmed delete.

    Raises:
        ReleaseUnconfirmed: the node timeout is over.
    """
    while True:
        reasons = causes(engine, votes)
        again = any(text.startswith(_BEHIND) for text in reasons.values())
        if scripted := after_hang_up(drop, votes):
            again, drop = True, scripted
        spent_ns = now_ns() - started_ns
        left_ns = longest_ns(spec.node_timeout_ns) - spent_ns
        if not again or left_ns <= 0:
            done = f"{votes.yes} of {len(engine.nodes)} nodes confirmed it, {spec.quorum} are needed"
            raise spec.errors.ReleaseUnconfirmed(
                f"the release of lock {spec.key!r} could not be confirmed ({done}); it can be tried again,"
                " and otherwise the key expires with its lease",
                spec.key,
                reasons,
            )
        yield Sleep(now_ns() + min(_PAUSE_NS, left_ns))
        votes = engine.votes()
        command, args = drop
        timeout_ns = shortened_ns(spec.node_timeout_ns, spent_ns)
        yield Round(
            votes,
            command,
            spec.key,
            args,
            quorum=spec.quorum,
            node_timeout_ns=timeout_ns,
            maybe_written=maybe_written,
        )
        if votes.verdict == GRANTED:
            return votes


def release(
    lock: RedisLock, engine: Sender, given: Lease | None, votes: Votes | None = None, is_repeat: bool = False
) -> Operation[None]:
    """Release a lease: hand it off to the next waiter of this process, or delete its token. The lease is
    no longer claimed as soon as the release begins.

    Args:
        lock: the lock.
        engine: sends the commands.
        given: the lease.
        votes: the votes of the delete, if it was sent after `begin_release`. Default None.
        is_repeat: whether the same call has sent a delete for several locks, which got no answer.
    """
    begun, key, options = votes is not None, lock._server_key, lock._lock_profile.options
    lease = given if begun and given is not None else required(lock, given, "release")
    if is_foreign(lock, lease, engine):
        return (yield from through_engine_of(lock, lease, release))
    queue = leases.queue_of(lease)
    if lease.ended and lease.found_lost:
        if queue is not None and queue.ticket and queue.lease is lease:
            queue.ticket.leave(queue)
        if not lock._is_per_caller and lease._holder_key != ANYBODY:
            leases.forget(lock, lease)
        raise _lost(lock, lease.found_lost)
    if lease.count > 1:
        return (yield from release_once(lock, engine, lease))
    node_timeout_ns, begun_ns = options.node_timeout_ns, 0
    hands_off = queue is not None and queue.waiters and queue.handoffs < options.max_handoffs and lease.held
    lost = "" if begun else lease.found_lost
    is_retry = lease.release_unknown and not begun and not is_repeat
    finding = Finding(False, is_repeat=is_repeat or is_retry, is_doubt_reported=is_retry)
    call = lock._lock_layout.release(lease)
    try:
        lease.release_unknown = True  # until the result is known
        if votes is None:
            leases.forget(lock, lease)
        if queue is not None and hands_off and votes is None:
            begun_ns = now_ns()
            done = yield from hand_off(engine, lock._lock_spec, queue, lease)
            if done is True:
                return None
            if done:  # the handoff failed; some nodes may have replaced the token before the undo
                is_refused = done.verdict == REFUSED and not done.yes
                finding = Finding(done.yes >= options.quorum, is_repeat=not is_refused)
                node_timeout_ns = shortened_ns(node_timeout_ns, now_ns() - begun_ns)
        if votes is None:
            lease.abandon()
            if lease.renewal is not None and lease.renewal.awaits_quorum:
                begun_ns = begun_ns or now_ns()
                yield from wait_for_renewal(lease, begun_ns + longest_ns(options.node_timeout_ns))
                node_timeout_ns = shortened_ns(options.node_timeout_ns, now_ns() - begun_ns)
            votes = leases.votes_of_release(queue, engine)
            if queue is not None and queue.waiters:  # the first must not try before the turn is counted
                queue.handed_off_ns = now_ns()
            yield Round(votes, call[0], key, call[1], options.quorum, node_timeout_ns, lease.maybe_written)
        begun_ns = begun_ns or votes.started_ns
        if votes.verdict != GRANTED:
            leases.note_release(lease)
            is_undisputed = not finding.is_repeat and is_only_queued(engine, votes)
            finding = finding._replace(is_repeat=True, is_undisputed=is_undisputed)
            votes = yield from repeat_delete(
                engine, lock._lock_spec, call, lease.maybe_written, votes, begun_ns
            )

        is_overdue = votes.started_ns >= lease.valid_until_ns
        was_there = votes.deleted > 0 or (finding.was_there and not is_overdue)
        finding = finding._replace(was_there=was_there, is_overdue=is_overdue)
        if is_repeat or lost:  # after a stall, a free key says too little: a holder may have come and gone
            outcome = judge_release(finding)
        else:
            outcome = yield from judge_delete(engine, lock._lock_spec, finding, begun_ns)
        if outcome is Outcome.UNCONFIRMED:
            raise in_doubt(lock._lock_spec)
        leases.note_release(lease)
    except ReleaseUnconfirmed as error:
        if not lost:
            leases.interrupt_release(lock, lease)
            raise
        leases.end_release(lock, lease, engine)
        raise _lost(lock, lost) from error
    except BaseException:
        if votes is None and not lease.ended:  # no delete was sent, so the engine has none to repeat
            lease.abandon()
            lock._lock_spec.undo(engine, lease.value, lease.maybe_written)
        leases.interrupt_release(lock, lease)
        raise
    if not lost and outcome is Outcome.LOST:
        lost = "its token is gone from the servers"
    leases.end_release(lock, lease, engine)
    if lost:
        raise _lost(lock, lost)
    return None


def _lost(lock: RedisLock, reason: str) -> LockLost:
    return lock._lock_errors.LockLost(
        f"lock {lock._server_key!r} was lost before it was released: {reason}", lock._server_key
    )
