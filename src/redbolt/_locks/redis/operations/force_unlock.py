"""Forcibly releases a lock. With several servers, also deletes any key that the holder restores meanwhile."""

from __future__ import annotations

from collections import Counter
from typing import Final

from redbolt._base.clock import now_ns
from redbolt._locks.holders.callers import Caller, lease_of
from redbolt._locks.redis.operations import leases
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import LockSpec, Operation, Request, Sender, Sleep
from redbolt._redis.engine.outcomes import unavailable_error
from redbolt._redis.protocol.commands import HOLDER_QUERIES, REENTRANT_UNDO, RELEASE, TYPE
from redbolt._redis.protocol.packing import pack_command
from redbolt._redis.protocol.quorum import GRANTED, REFUSED, YES
from redbolt._redis.protocol.timeouts import max_timeout_ns
from redbolt.errors import quoted

__all__ = ["confirm_force_unlock", "force_unlock"]

_MAX_DELETE_CHECKS: Final = 10
_DELETE_COMMANDS: Final = {"string": RELEASE, "hash": REENTRANT_UNDO}


def force_unlock(lock: RedisLock, engine: Sender, caller: Caller) -> Operation[bool]:
    """Release the lock, whoever holds it. Returns whether it was held."""
    spec = lock._lock_spec
    lease = lease_of(lock, caller)
    tokens = _tokens_in((yield from _query_tokens(engine, spec))) if spec.quorum < len(engine.nodes) else []

    votes = engine.votes()
    command, args = lock._lock_layout.force_unlock()
    yield Request(votes, command, lock._server_key, args, spec.quorum, spec.node_timeout_ns)
    if votes.verdict not in (GRANTED, REFUSED):
        raise unavailable_error(engine, votes, spec, "cannot free")

    if lease is not None:
        lease._note_ended()
        leases.forget(lock, lease)
    for token, _ in Counter(filter(None, tokens)).most_common(1):
        yield from confirm_force_unlock(engine, spec, token)
    return votes.verdict == GRANTED


def confirm_force_unlock(engine: Sender, spec: LockSpec, token: bytes) -> Operation[None]:
    """Repeat the delete until no reachable server has the token. A new holder's keys are not affected.

    Raises:
        NodesUnavailable, SetupError: so many servers are unavailable that a quorum could still have the
            token.
        LockError: the holder keeps restoring the token.
    """
    has_waited = False
    for _ in range(_MAX_DELETE_CHECKS):
        votes = yield from _query_tokens(engine, spec)
        unavailable = len(engine.nodes) - votes.yes
        if token in _tokens_in(votes):
            delete = _DELETE_COMMANDS[spec.redis_type]
            yield Request(engine.votes(), delete, spec.key, (token,), votes.yes, spec.node_timeout_ns)
            has_waited = False
        elif unavailable >= spec.quorum:
            raise unavailable_error(engine, votes, spec, "cannot free")
        elif unavailable and not has_waited:
            # The holder may still be restoring its key on one server, which could complete a quorum together
            # with the unreachable servers. Wait, and check again.
            yield Sleep(now_ns() + max_timeout_ns(spec.node_timeout_ns))
            has_waited = True
        else:
            return

    message = f"cannot free {quoted(spec.key)}: its holder keeps restoring the key. Stop the holder's process"
    raise spec.errors.LockError(message, spec.key)


def _query_tokens(engine: Sender, spec: LockSpec) -> Operation[Votes]:
    """Read the token on every server. The query is pipelined after TYPE, which always succeeds."""
    query = tuple(spec.key if argument is None else argument for argument in HOLDER_QUERIES[spec.redis_type])
    votes = engine.votes(pack_command(query), 1)
    votes.awaits_all = True
    yield Request(votes, TYPE, spec.key, (), len(engine.nodes) - spec.quorum + 1, spec.node_timeout_ns)
    return votes


def _tokens_in(votes: Votes) -> list[bytes]:
    results = zip(votes.outcomes(), votes.replies(), strict=True)
    return [replies[0] for (vote, _), replies in results if vote == YES and isinstance(replies[0], bytes)]
