"""Queries the servers: whether a lock is held, by whom, and the value of a counter."""

from __future__ import annotations

from collections import Counter
from datetime import UTC, datetime
from functools import partial

from redbolt._base.tokens import read_label
from redbolt._locks.holders.callers import Caller
from redbolt._locks.holders.labels import Holder
from redbolt._locks.holders.release_reminder import add_release_reminder
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.lease.loss_messages import explain_loss, missing_token_reason
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.operations.ownership import lease_of_caller, run_on_lease_engine, uses_other_engine
from redbolt._locks.redis.operations.reports import report_loss
from redbolt._locks.redis.operations.unconfirmed import wait_for_releases
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import LockSpec, Operation, Request, Sender
from redbolt._redis.engine.outcomes import unavailable_error
from redbolt._redis.engine.redirected_commands import retry_while_redirected
from redbolt._redis.protocol.commands import (
    CONFIRM_OWNER,
    EXISTS,
    IS_OWNER,
    REENTRANT_CONFIRM_OWNER,
    REENTRANT_IS_OWNER,
    Command,
)
from redbolt._redis.protocol.packing import pack_command
from redbolt._redis.protocol.quorum import GRANTED, NO, REFUSED, YES
from redbolt.errors import LockError, quoted

__all__ = ["check_owned", "find_holder", "is_locked", "is_owner", "query_number"]

_PTTL_NO_KEY = -2  # PTTL's reply for a missing key
# A proxy may send a plain read to a replica that lags behind, so a script has to confirm its refusal.
_CONFIRMATIONS = {IS_OWNER.index: CONFIRM_OWNER, REENTRANT_IS_OWNER.index: REENTRANT_CONFIRM_OWNER}


def query_number(
    engine: Sender, spec: LockSpec, command: Command, *arguments: bytes, writes: bool = True
) -> Operation[int]:
    """Send a command to a lock's only node, and return its integer. If it ``writes``, wait for replicas.

    Raises:
        NodesUnavailable, SetupError: the node did not reply, or the key is of another type.
    """
    votes = engine.votes()
    votes.await_replicas(writes)
    yield Request(votes, command, spec.key, arguments, 1, spec.node_timeout_ns)
    if votes.verdict != GRANTED:
        raise unavailable_error(engine, votes, spec, "cannot access the counter")

    [(_, text)] = votes.outcomes()
    try:
        return int(text)
    except ValueError:
        raise spec.errors.SetupError(
            f"cannot access the counter {quoted(spec.key)}: its key holds no number", spec.key
        ) from None


def check_owned(lock: RedisLock, engine: Sender, caller: Caller) -> Operation[bool]:
    """Implement ``owned()``: run `is_owner`, and say in its error if the caller still holds the lock."""
    lease = lease_of_caller(lock, caller)
    try:
        is_owned = yield from is_owner(lock, engine, caller)
    except LockError as error:
        if lease is not None and lease.held:
            add_release_reminder(error, is_held=True)
        raise
    if lease is not None and not is_owned:
        report_loss(lock, lease)
    return is_owned


def is_locked(lock: RedisLock, engine: Sender) -> Operation[bool]:
    """Ask the nodes whether any client holds the lock."""
    votes = engine.votes()
    options = lock._lock_profile.options
    # With the key on this many nodes, no other client can reach a quorum.
    min_nodes = len(engine.nodes) - options.quorum + 1
    command, args = lock._lock_layout.is_locked
    yield from wait_for_releases(lock._server_key)
    yield Request(votes, command, lock._server_key, args, min_nodes, options.node_timeout_ns)
    if votes.verdict in (GRANTED, REFUSED):
        return votes.verdict == GRANTED
    raise unavailable_error(engine, votes, lock._lock_spec, "cannot tell who holds")


def is_owner(lock: RedisLock, engine: Sender, caller: Caller) -> Operation[bool]:
    """Ask the nodes whether a quorum has the token of the caller's lease. If not, the lease is lost."""
    lease = lease_of_caller(lock, caller)
    if lease is None or not lease.held:
        return False
    if uses_other_engine(lock, lease, engine):
        return (yield from run_on_lease_engine(lock, lease, _check_token))
    return (yield from _check_token(lock, engine, lease))


def _check_token(lock: RedisLock, engine: Sender, lease: Lease) -> Operation[bool]:
    votes = engine.votes()
    options = lock._lock_profile.options
    command, args = lock._lock_layout.is_owner(lease)
    yield Request(votes, command, lock._server_key, args, options.quorum, options.node_timeout_ns)
    if votes.verdict == REFUSED and lease.held and (script := _CONFIRMATIONS.get(command.index)):
        votes = engine.votes()
        yield Request(votes, script, lock._server_key, args[:1], options.quorum, options.node_timeout_ns)
        if votes.verdict not in (GRANTED, REFUSED):
            return False  # but the lease is not known to be lost
    if votes.verdict not in (GRANTED, REFUSED):
        raise unavailable_error(engine, votes, lock._lock_spec, "cannot tell who holds")

    # A release, a commit or a hand-off clears `held` before it sends anything, and reports its own outcome.
    if votes.verdict == REFUSED and lease.held:
        _record_loss(lock, engine, lease, votes)
    return votes.verdict == GRANTED and lease.held


def _record_loss(lock: RedisLock, engine: Sender, lease: Lease, votes: Votes) -> None:
    """Mark the lease as lost, and delete its token from the minority of nodes that may still have it."""
    lease._lose()
    # Skip the nodes that refused: a new holder may have acquired the lock there with the same ``token=``.
    refused = sum(1 << index for index, (vote, _) in enumerate(votes.outcomes()) if vote == NO)
    if remaining := lease._maybe_written & ~refused:
        lock._lock_spec.undo(engine, lease.value, remaining)
    explain_loss(lease, f"lock {lock._server_key!r} is lost: {missing_token_reason(lease)}")


def find_holder(lock: RedisLock, engine: Sender) -> Operation[Holder | None]:
    """Ask the servers who holds a lock.

    Returns:
        The holder; None if the lock is free.

    Raises:
        NodesUnavailable, SetupError: too few nodes answered to decide.
        TypeError: the lock is shared, and the servers do not record its holders.
    """
    query = lock._lock_layout.holder_query
    if query is None:
        raise TypeError(f"the servers do not record who holds {lock._server_key!r}")
    yield from wait_for_releases(lock._server_key)

    arguments = tuple(lock._server_key if argument is None else argument for argument in query)
    reads = partial(engine.votes, pack_command(arguments, (b"PTTL", lock._server_key)), 2)
    votes = yield from retry_while_redirected(engine, lock._lock_spec, (EXISTS, ()), reads)
    if votes.verdict == REFUSED:
        return None
    if votes.verdict != GRANTED:
        raise unavailable_error(engine, votes, lock._lock_spec, "cannot tell who holds")

    entries = _tokens_and_ttls(votes)
    if not entries:  # the lock was released between the two commands
        return None

    token = Counter(token for token, _ in entries).most_common(1)[0][0]
    left_ms = min(left for other, left in entries if other == token)
    return _holder_of(lock, token, None if left_ms < 0 else left_ms / 1000)


def _tokens_and_ttls(votes: Votes) -> list[tuple[bytes, int]]:
    """Return the token and the TTL in milliseconds from each node that has the key."""
    entries = []
    for (vote, _), replies in zip(votes.outcomes(), votes.replies(), strict=True):
        if vote != YES or len(replies) != 2:
            continue
        token, ttl_ms = replies
        if isinstance(ttl_ms, int) and ttl_ms != _PTTL_NO_KEY:
            entries.append((token if isinstance(token, bytes) else b"", ttl_ms))
    return entries


def _holder_of(lock: RedisLock, token: bytes, left: float | None) -> Holder:
    """Build a `Holder` from the label in a token."""
    label = read_label(token)
    if label is None:
        host, pid = lock._lock_layout.owner_of(token) or (None, None)
        return Holder(token, host, pid, left=left)

    since = datetime.fromtimestamp(label.since, UTC)
    return Holder(
        token=token,
        host=label.host,
        pid=label.pid,
        caller=label.caller or None,
        place=label.place,
        since=since,
        left=left,
    )
