"""Takes over a lock from another holder, by replacing that holder's token with a new token."""

from __future__ import annotations

from typing import Final, NoReturn

from redbolt._base.clock import now_ns
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations.late_grants import hold_if_valid
from redbolt._locks.redis.operations.leases import label_of
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.operations.ownership import is_held_by
from redbolt._locks.redis.operations.queries import find_holder
from redbolt._locks.redis.operations.restore import restore_lease
from redbolt._locks.redis.operations.restore_throttle import can_await_all
from redbolt._locks.redis.operations.write_order import Writer, run_in_order
from redbolt._locks.redis.profile.options import AcquireOptions
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import Attempt, Operation, Sender, Sleep
from redbolt._redis.engine.outcomes import met_failover, unavailable_error
from redbolt._redis.protocol.commands import RESUME
from redbolt._redis.protocol.quorum import FAULT, GRANTED, OPEN, REFUSED
from redbolt._redis.protocol.timeouts import EncodedTimeout, max_timeout_ns
from redbolt.errors import LockError, quoted

__all__ = ["ResumeOptions", "exchange_token", "raise_not_resumed"]

_UNDO_POLL_NS: Final = 2_000_000


class ResumeOptions(AcquireOptions):
    """Options for a non-blocking acquire in which ``token`` is the token to replace."""

    __slots__ = ()


def exchange_token(lock: RedisLock, engine: Sender, lease: Lease, token: bytes) -> Operation[bool]:
    """Replace ``token`` with a new lease's token. Return False if the servers do not have ``token``."""
    previous = lock._lock_steps.lease_of(lock, lease._caller)
    if previous is not None and is_held_by(lease._caller, previous):
        return False
    writer = Writer(engine, lease.key, token, lock._lock_spec.node_timeout_ns)
    return (yield from run_in_order(writer, _exchange(lock, engine, lease, token, writer)))


def _exchange(lock: RedisLock, engine: Sender, lease: Lease, token: bytes, writer: Writer) -> Operation[bool]:
    yield from writer.wait(engine)  # the previous holder may be extending its lease in this process
    spec = lock._lock_spec
    votes = yield from _attempt(lock, engine, lease, token)
    if met_failover(votes) and (yield from _wait_for_undo(engine, votes.token, spec.node_timeout_ns)):
        votes = yield from _attempt(lock, engine, lease, token)
    if votes.verdict == REFUSED:
        return False
    if votes.verdict != GRANTED:
        raise unavailable_error(engine, votes, spec, "cannot resume")

    hold_if_valid(lock, lease, votes)
    if missed := _missed_nodes(votes):
        spec.undo(engine, token, missed)
    if lease.held:
        yield from restore_lease(lock, engine, lease, votes, spec.lease_ms)
    return True


def _attempt(lock: RedisLock, engine: Sender, lease: Lease, token: bytes) -> Operation[Votes]:
    spec = lock._lock_spec
    label = lease._label or label_of(lock, lease._caller)
    new_token = lock._lock_steps.new_token(label) if label else None
    votes = spec.votes(engine)
    votes.awaits_all = can_await_all(spec, spec.lease_ms * 1_000_000)
    lease._begin_attempt(votes)
    if not (yield Attempt(votes, (spec.key, new_token, spec._replace(command=RESUME), (token,)))):
        lease._pop_votes()
    return votes


def _wait_for_undo(engine: Sender, token: bytes, node_timeout_ns: EncodedTimeout) -> Operation[bool]:
    """Wait until the new primary has the old token back. Return False if that takes too long."""
    deadline_ns = now_ns() + max_timeout_ns(node_timeout_ns)
    while engine.pending(token):
        if now_ns() >= deadline_ns:
            return False
        yield Sleep(now_ns() + _UNDO_POLL_NS)
    return True


def _missed_nodes(votes: Votes) -> int:
    """Return a bitmask of the nodes that may still have the old token: they failed or have not replied."""
    return sum(1 << index for index, (vote, _) in enumerate(votes.outcomes()) if vote in (FAULT, OPEN))


def raise_not_resumed(lock: RedisLock, engine: Sender) -> Operation[NoReturn]:
    """Raise LockNotOwned for a token that the servers do not have. The message includes the lock's state."""
    try:
        holder = yield from find_holder(lock, engine)
        state = "The lock is free" if holder is None else f"The lock is held: {holder}"
    except LockError:
        state = "The current holder could not be determined"

    key = lock._server_key
    raise lock._lock_errors.LockNotOwned(
        f"cannot resume lock {quoted(key)}: the token has expired, was used already, or is wrong. {state}",
        key,
    )
