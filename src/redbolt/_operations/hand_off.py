"""Hands a lock directly to the next waiting thread or task of the process, instead of releasing it.

The servers confirm each holder: one compare-and-set exchanges the token for that of the waiter, with a lease
of full length. If that succeeds, no other client can acquire the lock in between.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

from redbolt._base.clock import now_ns
from redbolt._engine import Settings, Votes
from redbolt._engine.drivers import Attempt, LockSpec, Operation, Sender
from redbolt._operations.wait_for_renewal import wait_for_renewal
from redbolt._redis.quorum import GRANTED, NO, OPEN, REFUSED, YES
from redbolt._redis.timeouts import longest_ns, shortened_ns
from redbolt._waiting.queue import Queue
from redbolt._waiting.waiter import Waiter
from redbolt.lease import Lease

__all__ = ["HandOff", "HandOffResult", "hand_off"]

_MAX_MISSED: Final = 4  # hand-offs in a row that a node may answer late, before the key is written there
_RENEWAL_WAIT_NS: Final = 5_000_000


class HandOff(Enum):
    """The outcome of a hand-off. Unless it is `DONE`, the holder still has to delete its token."""

    DONE = auto()
    """The waiter has the lock, and the old token is gone from a quorum."""
    DECLINED = auto()
    """No waiter accepts the lock. Nothing was sent."""
    REFUSED = auto()
    """The servers have refused the exchange of the tokens, and none has confirmed it."""
    UNDONE = auto()
    """No quorum has confirmed the exchange, so it was undone. That may have removed the old token."""


class HandOffResult(NamedTuple):
    """The outcome of a hand-off and, if it has failed, how many nodes had exchanged the token."""

    outcome: HandOff
    exchanged: int = 0


class _Leases(NamedTuple):
    """The lease that a hand-off ends, and the one that it begins."""

    old: Lease
    successor: Lease


_DONE: Final = HandOffResult(HandOff.DONE)
_DECLINED: Final = HandOffResult(HandOff.DECLINED)


def hand_off(engine: Sender, holder_spec: LockSpec, queue: Queue, lease: Lease) -> Operation[HandOffResult]:
    """Hand a valid lease to the first waiter of the queue.

    Args:
        engine: the engine on which the lease is held.
        holder_spec: the lock settings of the holder.
        queue: the waiters.
        lease: the lease to hand off; it ends with that.
    """
    successor: Lease | None = None
    votes: Votes | None = None
    reserved: list[Waiter] = []  # holds the waiter while an interrupt has to return it to the queue
    try:
        waiter = queue.reserve(reserved)
        if waiter is None:
            return _DECLINED

        waiter.note_holder(engine)
        lease.abandon()
        yield from wait_for_renewal(lease, now_ns() + _RENEWAL_WAIT_NS)

        spec = waiter.spec
        pipelined = waiter.pipelined
        votes = engine.votes() if pipelined is None else engine.votes(pipelined.commands, pipelined.count)
        assert spec.hand_off is not None  # or the waiter would not accept a hand-off
        quorum = max(spec.quorum, holder_spec.quorum)
        exchange = Settings(spec.lease_ms, quorum, spec.drift_ns, holder_spec.node_timeout_ns, spec.hand_off)
        yield Attempt(votes, (spec.key, waiter.new_token(), exchange, (*spec.extra, lease.value)))
        if votes.verdict != GRANTED:
            queue.return_to_front(waiter)
            reserved.clear()
            is_refused = votes.verdict == REFUSED and not votes.yes
            return HandOffResult(HandOff.REFUSED if is_refused else HandOff.UNDONE, votes.yes)

        successor = _successor(votes, waiter, lease)
        if pipelined is not None:
            pipelined.receive(votes.token, votes)
        if votes.yes < len(engine.nodes):
            yield from _restore(engine, queue, spec, holder_spec, votes, _Leases(lease, successor))
        queue.deliver(waiter, successor)
    except BaseException:
        for waiter in reserved:
            if successor is None and votes is not None and votes.verdict == GRANTED:
                successor = _successor(votes, waiter, lease)
            if successor is None:
                queue.return_to_front(waiter)
            else:  # the hand-off is done; the interrupt is raised again
                queue.deliver(waiter, successor)
                if votes is not None and (missed := lease.maybe_written & ~votes.maybe_written):
                    holder_spec.undo(engine, lease.value, missed)  # `_restore` may not have got that far
        raise
    return _DONE


def _successor(votes: Votes, waiter: Waiter, lease: Lease) -> Lease:
    """End the holder's lease, and return the waiter's new lease."""
    lease.end(handed_off=True)
    return Lease(waiter.spec.key, waiter.spec.lease_ms, votes)


def _restore(
    engine: Sender, queue: Queue, spec: LockSpec, holder_spec: LockSpec, votes: Votes, leases: _Leases
) -> Operation[None]:
    """Restore the key on nodes that have lost it; otherwise the quorum has no margin any more.

    Nodes that are slower than the quorum are not waited for. Such a node may still refuse later, so after
    several hand-offs in a row without a reply in time the key is written there, too; where it exists, that
    has no effect. On nodes that have lost the key, or whose state is unknown, any old token is deleted first.
    The successor has not received its lease yet, so it cannot end the lease before this is done.
    """
    old, successor = leases
    lost, late, unknown = _sort_nodes(queue, votes)
    if lost | unknown:
        spec.undo(engine, old.value, lost | unknown)
    if late:
        args = (successor.value, *spec.extra, b"%d" % spec.lease_ms)
        engine.post(spec.command, spec.key, args, late)

    spent_ns = now_ns() - votes.started_ns
    if lost and spent_ns < longest_ns(holder_spec.node_timeout_ns):
        node_timeout_ns = shortened_ns(holder_spec.node_timeout_ns, spent_ns)
        restored = engine.votes()
        successor.touch(lost)  # before the token is written there
        on_lost_nodes = spec._replace(quorum=lost.bit_count(), node_timeout_ns=node_timeout_ns)
        yield Attempt(restored, on_lost_nodes.arguments(successor.value), lost)


def _sort_nodes(queue: Queue, votes: Votes) -> tuple[int, int, int]:
    """Count the hand-offs that each node has missed in a row. Returns a bit for each node that has lost the
    key, for each that has been late too often, and for each whose state is unknown.
    """
    lost = late = unknown = 0
    missed_handoffs = queue.missed_handoffs
    for index, (vote, _) in enumerate(votes.outcomes()):
        node = 1 << index
        if vote == YES:
            missed_handoffs[index] = 0
        elif vote == NO:
            lost |= node
        elif vote == OPEN and votes.maybe_written & node:
            missed_handoffs[index] += 1
            if missed_handoffs[index] >= _MAX_MISSED:
                missed_handoffs[index] = 0
                late |= node
        else:  # it has failed, or nothing was sent because its connection was still being opened
            unknown |= node
    return lost, late, unknown
