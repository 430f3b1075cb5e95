"""Hands a lock directly to the next waiting thread or task of the process, instead of releasing it.

The servers confirm each new holder: one compare-and-set replaces the holder's token with the waiter's and
sets a full-length lease. If the exchange succeeds, no other client can acquire the lock in between.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

from redbolt._base.clock import now_ns
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations.wait_for_renewal import wait_for_renewal
from redbolt._locks.redis.waiting.queue import Queue
from redbolt._locks.redis.waiting.waiter import Waiter
from redbolt._redis.engine import Settings, Votes
from redbolt._redis.engine.drivers import Attempt, LockSpec, Operation, Sender
from redbolt._redis.protocol.quorum import GRANTED, NO, OPEN, REFUSED, YES
from redbolt._redis.protocol.timeouts import max_timeout_ns, remaining_timeout_ns

__all__ = ["HandOffOutcome", "HandOffResult", "hand_off"]

# If a node replies late to this many consecutive hand-offs, the key is written to that node again.
_MAX_MISSED_HAND_OFFS: Final = 4
_RENEWAL_WAIT_NS: Final = 5_000_000


class HandOffOutcome(Enum):
    """The outcome of a hand-off. Unless it is `DONE`, the holder still has to delete its token."""

    DONE = auto()
    """The waiter has the lock, and the old token is gone from a quorum."""
    DECLINED = auto()
    """No waiter accepts the lock. Nothing was sent."""
    REFUSED = auto()
    """The servers refused the token exchange, and no server confirmed it."""
    UNDONE = auto()
    """No quorum confirmed the token exchange, so it was undone, which may have deleted the old token."""


class HandOffResult(NamedTuple):
    """The outcome of a hand-off and, on failure, the number of nodes that exchanged the token."""

    outcome: HandOffOutcome
    exchanged: int = 0


class _HandOffLeases(NamedTuple):
    """The old and the new lease of a hand-off."""

    old: Lease
    successor: Lease


_DONE: Final = HandOffResult(HandOffOutcome.DONE)
_DECLINED: Final = HandOffResult(HandOffOutcome.DECLINED)


def hand_off(engine: Sender, holder_spec: LockSpec, queue: Queue, lease: Lease) -> Operation[HandOffResult]:
    """Hand a valid lease to the first waiter of the queue.

    Args:
        engine: the engine on which the lease is held.
        holder_spec: the lock settings of the holder.
        queue: the waiters.
        lease: the holder's lease, which the hand-off ends.
    """
    successor: Lease | None = None
    votes: Votes | None = None
    # Holds the dequeued waiter, so that it can be put back after an interrupt.
    reserved: list[Waiter] = []
    try:
        waiter = queue.reserve(reserved)
        if waiter is None:
            return _DECLINED

        waiter.wake_if_other_engine(engine)
        lease._abandon()
        yield from wait_for_renewal(lease, now_ns() + _RENEWAL_WAIT_NS)

        spec = waiter.spec
        pipelined = waiter.pipelined
        votes = engine.votes() if pipelined is None else engine.votes(pipelined.commands, pipelined.count)
        assert spec.hand_off is not None  # a waiter accepts a hand-off only if its lock type supports one
        quorum = max(spec.quorum, holder_spec.quorum)
        exchange = Settings(spec.lease_ms, quorum, spec.drift_ns, holder_spec.node_timeout_ns, spec.hand_off)
        yield Attempt(votes, (spec.key, waiter.new_token(), exchange, (*spec.extra, lease.value)))
        if votes.verdict != GRANTED:
            queue.return_to_front(waiter)
            reserved.clear()
            is_refused = votes.verdict == REFUSED and not votes.yes
            return HandOffResult(HandOffOutcome.REFUSED if is_refused else HandOffOutcome.UNDONE, votes.yes)

        successor = _create_successor(votes, waiter, lease)
        if pipelined is not None:
            pipelined.receive(votes.token, votes)
        if votes.yes < len(engine.nodes):
            yield from _restore(engine, queue, spec, holder_spec, votes, _HandOffLeases(lease, successor))
        queue.deliver(waiter, successor)
    except BaseException:
        for waiter in reserved:
            if successor is None and votes is not None and votes.verdict == GRANTED:
                successor = _create_successor(votes, waiter, lease)
            if successor is None:
                queue.return_to_front(waiter)
            else:
                # The token exchange succeeded, so deliver the lease before re-raising the exception.
                queue.deliver(waiter, successor)
                if votes is not None and (missed := lease._maybe_written & ~votes.maybe_written):
                    # Delete the old token from the nodes that missed the exchange, in case `_restore` was
                    # interrupted first.
                    holder_spec.undo(engine, lease.value, missed)
        raise
    return _DONE


def _create_successor(votes: Votes, waiter: Waiter, lease: Lease) -> Lease:
    """End the holder's lease, and return the waiter's new lease."""
    lease._note_ended(handed_off=True)
    return Lease(waiter.spec.key, waiter.spec.lease_ms, votes)


def _restore(
    engine: Sender, queue: Queue, spec: LockSpec, holder_spec: LockSpec, votes: Votes, leases: _HandOffLeases
) -> Operation[None]:
    """Restore the key on nodes that lost it, so that the lock can still tolerate a node failure.

    A hand-off does not wait for nodes that are slower than the quorum. Such a node may still refuse later, so
    the key is also written there after several consecutive late replies. The write has no effect if the key
    exists. On nodes that lost the key, or whose state is unknown, any old token is deleted first.

    The successor has not received its lease yet, so it cannot end the lease during the restore.
    """
    old, successor = leases
    lost, late, unknown = _classify_nodes(queue, votes)
    if lost | unknown:
        spec.undo(engine, old.value, lost | unknown)
    if late:
        args = (successor.value, *spec.extra, b"%d" % spec.lease_ms)
        engine.post(spec.command, spec.key, args, late)

    spent_ns = now_ns() - votes.started_ns
    if lost and spent_ns < max_timeout_ns(holder_spec.node_timeout_ns):
        node_timeout_ns = remaining_timeout_ns(holder_spec.node_timeout_ns, spent_ns)
        restored = engine.votes()
        # Record these nodes in the lease before writing to them, so that the release covers them too.
        successor._touch(lost)
        # Use a quorum of 1. An attempt that misses its quorum is undone on every node, which would
        # delete keys that were written successfully.
        on_lost_nodes = spec._replace(quorum=1, node_timeout_ns=node_timeout_ns)
        yield Attempt(restored, on_lost_nodes.arguments(successor.value), lost)


def _classify_nodes(queue: Queue, votes: Votes) -> tuple[int, int, int]:
    """Update each node's count of consecutive missed hand-offs. Return three bitmasks: nodes that lost the
    key, nodes that were late too often, and nodes whose state is unknown.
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
            if missed_handoffs[index] >= _MAX_MISSED_HAND_OFFS:
                missed_handoffs[index] = 0
                late |= node
        else:  # the node failed, or nothing was sent because it was still connecting
            unknown |= node
    return lost, late, unknown
