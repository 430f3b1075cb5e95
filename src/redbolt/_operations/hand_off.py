"""A release while other threads or tasks of the process wait: the lock goes to the next waiter, not back to
the servers.

The servers confirm each holder: one compare-and-set exchanges the token for that of the waiter, with a lease
of full length. If that succeeds, no other client can acquire the lock in between.
"""

from __future__ import annotations

from typing import Final

from redbolt._base.clock import now_ns
from redbolt._engine import Settings, Votes
from redbolt._engine.drivers import Attempt, LockSpec, Operation, Sender
from redbolt._operations.wait_for_renewal import wait_for_renewal
from redbolt._redis.quorum import GRANTED, NO, OPEN, YES
from redbolt._redis.timeouts import longest_ns, shortened_ns
from redbolt._waiting.queue import Queue
from redbolt._waiting.waiter import Waiter
from redbolt.lease import Lease

__all__ = ["hand_off"]

_OFTEN: Final = 4
_SETTLE_NS: Final = 5_000_000


def hand_off(engine: Sender, holder_spec: LockSpec, queue: Queue, lease: Lease) -> Operation[bool | Votes]:
    """Hand a valid lease to the first waiter of the queue.

    Args:
        engine: the engine on which the lease is held.
        holder_spec: the lock settings of the holder.
        queue: the waiters.
        lease: the lease to hand off; it ends with that.

    Returns:
        True: it is done, and the old token is gone from a quorum. False: no waiter accepts it, and nothing
            was sent. Else the votes of a compare-and-set that found no quorum; it was undone.
    """
    successor: Lease | None = None
    votes: Votes | None = None
    meant: list[Waiter] = []
    try:
        waiter = queue.reserve(meant)
        if waiter is None:
            return False
        waiter.note_holder(engine)
        lease.abandon()
        yield from wait_for_renewal(lease, now_ns() + _SETTLE_NS)
        spec, piggyback = waiter.spec, waiter.piggyback
        votes = engine.votes() if piggyback is None else engine.votes(piggyback.commands, piggyback.count)
        assert spec.hand_off is not None  # or there is no hand-off
        quorum = max(spec.quorum, holder_spec.quorum)
        exchange = Settings(spec.lease_ms, quorum, spec.drift_ns, holder_spec.node_timeout_ns, spec.hand_off)
        yield Attempt(votes, (spec.key, waiter.new_token(), exchange, (*spec.extra, lease.value)))
        if votes.verdict != GRANTED:
            queue.return_to_front(waiter)
            meant.clear()
            return votes
        successor = _successor(votes, waiter, lease)
        if piggyback is not None:
            piggyback.receive(votes.token, votes)
        if votes.yes < len(engine.nodes):
            yield from _restore(engine, queue, spec, holder_spec, votes, old=lease, successor=successor)
        queue.give(waiter, successor)
    except BaseException:
        for waiter in meant:
            if successor is None and votes is not None and votes.verdict == GRANTED:
                successor = _successor(votes, waiter, lease)
            if successor is None:
                queue.return_to_front(waiter)
            else:  # the hand-off is done; the interrupt is raised again
                queue.give(waiter, successor)
                if votes is not None and (missed := lease.maybe_written & ~votes.maybe_written):
                    holder_spec.undo(engine, lease.value, missed)  # `_restore` may not have got that far
        raise
    return True


def _successor(votes: Votes, waiter: Waiter, lease: Lease) -> Lease:
    lease.end(handed_off=True)
    return Lease(waiter.spec.key, waiter.spec.lease_ms, votes)


def _restore(
    engine: Sender,
    queue: Queue,
    spec: LockSpec,
    holder_spec: LockSpec,
    votes: Votes,
    *,
    old: Lease,
    successor: Lease,
) -> Operation[None]:
    """Restore the key on nodes that have lost it; otherwise the quorum has no margin any more.

    Nodes that are slower than the quorum are not waited for. Such a node may still refuse later, so after
    several hand-offs in a row without a reply in time the key is written there, too; where it exists, that
    has no effect. On nodes that have lost the key, or whose state is unknown, any old token is deleted first.
    The successor has not received its lease yet, so it cannot end the lease before this is done.
    """
    lost = late = unknown = 0
    missed_handoffs = queue.missed_handoffs
    for index, (vote, _) in enumerate(votes.outcomes()):
        if vote == YES:
            missed_handoffs[index] = 0
        elif vote == NO:
            lost |= 1 << index
        elif vote == OPEN and not votes.maybe_written >> index & 1:
            unknown |= 1 << index  # not sent: the connection was still being opened
        elif vote == OPEN:
            missed_handoffs[index] += 1
            if missed_handoffs[index] >= _OFTEN:
                missed_handoffs[index] = 0
                late |= 1 << index
        else:
            unknown |= 1 << index
    if lost | unknown:
        spec.undo(engine, old.value, lost | unknown)
    if late:
        args = (successor.value, *spec.extra, b"%d" % spec.lease_ms)
        engine.post(spec.command, spec.key, args, late)
    spent_ns = now_ns() - votes.started_ns
    if lost and spent_ns < longest_ns(holder_spec.node_timeout_ns):
        node_timeout_ns = shortened_ns(holder_spec.node_timeout_ns, spent_ns)
        back = engine.votes()
        successor.touch(lost)  # before the token is written there
        enough = spec._replace(quorum=lost.bit_count(), node_timeout_ns=node_timeout_ns)
        yield Attempt(back, enough.arguments(successor.value), lost)
