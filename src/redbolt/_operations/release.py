"""Releases a lease: hands it off, or deletes its token until a quorum has confirmed that."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from redbolt._base.clock import now_ns
from redbolt._engine import Votes
from redbolt._engine.drivers import LockSpec, Round, Sender, Sleep, Step
from redbolt._engine.outcomes import causes
from redbolt._holders.states import HolderState
from redbolt._operations.hand_off import hand_off
from redbolt._operations.reenter import release_once
from redbolt._operations.state import LockState
from redbolt._operations.wait_for_renewal import wait_for_renewal
from redbolt._redis.commands import RELEASE, UNDO_HAND_OFF, Command
from redbolt._redis.quorum import GRANTED, REFUSED
from redbolt._redis.timeouts import longest_ns, shortened_ns
from redbolt.errors import ReleaseUnconfirmed
from redbolt.lease import Lease, Terms

__all__ = ["after_hang_up", "release", "repeat_delete"]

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


def repeat_delete(
    engine: Sender,
    spec: LockSpec,
    drop: tuple[Command, tuple[bytes, ...]],
    maybe_written: int,
    votes: Votes,
    started_ns: int,
) -> Generator[Step, None, Votes]:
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
    lock_state: LockState,
    engine: Sender,
    state: HolderState,
    given: Lease | None,
    votes: Votes | None = None,
    terms: Terms | None = None,
) -> Generator[Step, Any, None]:
    """Release a lease: hand it off to the next waiter of this process, or delete its token. The lease is
    no longer claimed as soon as the release begins.

    Args:
        engine: sends the commands.
        state: the holder state of the caller.
        given: the lease.
        votes: the votes of the delete, if it was sent after `begin_release`. Default None.
        terms: the terms of the acquire, if the lease is held more than once. Default: those of the lock.
    """
    begun = votes is not None
    lease = given if begun and given is not None else lock_state.required(given, "release")
    if lock_state.is_foreign(lease):
        yield lock_state.through_engine_of(lease, release, state, lease, votes, terms)
        return
    if lease.ended and lease.found_lost:
        if lock_state.queue.ticket and lock_state.queue.lease is lease:
            lock_state.queue.ticket.leave(engine, lock_state.queue)
        lock_state.blocks.expired_holders.pop(lease.owner, None)
        raise lock_state.errors.LockLost(
            f"lock {lock_state.key!r} was lost before it was released: {lease.found_lost}", lock_state.key
        )
    if lease.count > 1:
        yield from release_once(lock_state, engine, state, lease, terms or lock_state.options.terms)
        return
    queue, node_timeout_ns, begun_ns = lock_state.queue, lock_state.options.node_timeout_ns, 0
    hands_off = queue.waiters and queue.handoffs < lock_state.options.max_handoffs and lease.held
    lost = "" if begun else lease.found_lost
    first = begun or not lease.release_unknown
    lease.release_unknown = True  # until the result is known
    call = lock_state.layout.release(lease)
    try:
        if votes is None:
            lock_state.forget(state, lease)
        if hands_off and votes is None:
            begun_ns = now_ns()
            done = yield from hand_off(engine, lock_state.spec, queue, lease)
            if done is True:
                return
            if done:  # the handoff failed; some nodes may have replaced the token before the undo
                first = done.verdict == REFUSED and not done.yes
                node_timeout_ns = shortened_ns(node_timeout_ns, now_ns() - begun_ns)
        if votes is None:
            lease.abandon()
            if lease.renewal is not None and lease.renewal.awaits_quorum:
                begun_ns = begun_ns or now_ns()
                until_ns = begun_ns + longest_ns(lock_state.options.node_timeout_ns)
                yield from wait_for_renewal(lease, until_ns)
                node_timeout_ns = shortened_ns(lock_state.options.node_timeout_ns, now_ns() - begun_ns)
            ticket = queue.ticket
            leaving = None if ticket is None else ticket.leaving()
            votes = engine.votes() if leaving is None else engine.votes(leaving.commands, 1)
            command, args = call
            yield Round(
                votes,
                command,
                lock_state.key,
                args,
                quorum=lock_state.options.quorum,
                node_timeout_ns=node_timeout_ns,
                maybe_written=lease.maybe_written,
            )
            if ticket is not None:
                ticket.leave(engine, queue, votes)
        if votes.verdict != GRANTED:
            begun_ns = begun_ns or votes.started_ns
            votes = yield from repeat_delete(
                engine, lock_state.spec, call, lease.maybe_written, votes, begun_ns
            )
            first = False
    except ReleaseUnconfirmed as error:
        if not lost:
            lock_state.keep_for_retry(state, lease)
            raise
        if queue.waiters:
            queue.note_release(lease)
        lock_state.raise_lost(lease, lost, error)
    except BaseException:
        lock_state.interrupt_release(state, lease)
        raise
    finally:
        if (queue.waiters or queue.ticket) and not lease.ended:
            queue.note_release(lease)
    lock_state.finish_release(engine, lease, votes, first, lost)
