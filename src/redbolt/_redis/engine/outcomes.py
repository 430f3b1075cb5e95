"""Turns the nodes' votes into an error, or into a description of what a key holds."""

from __future__ import annotations

import re
from typing import Final

from redbolt._redis.engine.contract import Votes
from redbolt._redis.engine.drivers import LockSpec, Operation, Request, Sender
from redbolt._redis.protocol.commands import TYPE
from redbolt._redis.protocol.packing import pack_command
from redbolt._redis.protocol.quorum import FAULT, NOT_CONFIRMED, UNDECIDED, YES
from redbolt._redis.protocol.server_errors import REDIRECTION
from redbolt.errors import NodesUnavailable, SetupError, is_setup_fault, quoted

__all__ = ["causes", "describe_foreign_key", "met_failover", "unavailable_error"]


def causes(engine: Sender, votes: Votes) -> dict[str, str]:
    """Return why each failed node could not vote, keyed by address."""
    outcomes = zip(engine.nodes, votes.outcomes(), strict=True)
    return {node.address: node.scrubbed(text) for node, (vote, text) in outcomes if vote == FAULT}


def met_failover(votes: Votes) -> bool:
    """Return whether a write has failed because its primary was replaced during the wait for replicas."""
    return votes.verdict == UNDECIDED and any(text.startswith(NOT_CONFIRMED) for _, text in votes.outcomes())


def unavailable_error(
    engine: Sender, votes: Votes | None, spec: LockSpec, action: str
) -> NodesUnavailable | SetupError:
    """Return the error for a request that reached no quorum. ``votes`` is None if it could not be sent."""
    action = f"{action} {quoted(spec.key)}"
    if votes is None:
        return spec.errors.NodesUnavailable(
            f"{action}: an earlier write of this token was not answered yet", spec.key
        )
    faults = causes(engine, votes)
    total = len(engine.nodes)
    setup_faults = sum(map(is_setup_fault, faults.values()))
    if setup_faults > total - spec.quorum and not _is_redirected(engine, faults):
        return spec.errors.SetupError(f"{action}: the server setup does not allow it", spec.key, faults)
    return spec.errors.NodesUnavailable(
        f"{action}: {_describe_outage(votes, total, spec.quorum)}", spec.key, faults
    )


def _describe_outage(votes: Votes, total: int, quorum: int) -> str:
    """Describe the outage for an error message. Report the number of failed servers, not healthy ones,
    because a request ends as soon as no quorum is possible, even if healthy servers have yet to answer.
    """
    if total == 1:
        return "the server is unavailable"
    failed = sum(vote == FAULT for vote, _ in votes.outcomes())
    taken = f", the lock is taken on {votes.no}" if votes.no else ""
    verb = "is" if failed == 1 else "are"
    return f"{failed} of {total} servers {verb} unavailable{taken}, and a quorum needs {quorum}"


def _is_redirected(engine: Sender, faults: dict[str, str]) -> bool:
    """Return whether the fault is only a cluster redirection to the slot's current server."""
    [node, *others] = engine.nodes
    in_cluster = not others and node.discovery is not None and node.discovery.is_cluster
    return in_cluster and any(re.search(REDIRECTION, text) for text in faults.values())


# ---- keys that are not locks of this kind ----

_MAX_SHOWN_BYTES: Final = 24  # how many bytes of a value are shown in messages
# Matches lock tokens. A missing TTL does not prove that a key is data: redis-py locks have none by default.
_TOKEN_PATTERN: Final = rb"[0-9a-f-]{20}"
_HINTS_BY_TYPE: Final = {
    "hash": "a ReentrantLock or a lock of Redisson uses the same name",
    "string": "a Lock, a RedLock or a lock of another library uses the same name",
}


def describe_foreign_key(engine: Sender, spec: LockSpec, expires: bool) -> Operation[str]:
    """Describe the key's contents if it was not written by this kind of lock; otherwise return an empty
    string. ``expires`` is whether this kind of lock sets a TTL on its key.
    """
    reads: list[tuple[bytes, ...]] = []
    if expires:
        reads.append((b"PTTL", spec.key))
        if spec.redis_type == "string":
            reads.append((b"GETRANGE", spec.key, b"0", b"%d" % _MAX_SHOWN_BYTES))
    votes = engine.votes(pack_command(*reads), len(reads))
    yield Request(votes, TYPE, spec.key, (), spec.quorum, spec.node_timeout_ns)
    results = zip(votes.outcomes(), votes.replies(), strict=True)
    known = [(text, replies) for (vote, text), replies in results if vote == YES]
    if found := ", ".join(sorted({text for text, _ in known} - {spec.redis_type, "none", ""})):
        kind = _HINTS_BY_TYPE.get(found)
        return f"its key holds a {found}" + (", which no lock put there" if kind is None else f": {kind}")
    for _, replies in known:
        value = replies[-1] if replies[:1] == [-1] else None
        if value is not None and not (isinstance(value, bytes) and re.match(_TOKEN_PATTERN, value)):
            shown = quoted(_shortened(value)) if isinstance(value, bytes) else ""
            return (
                f"its key holds {shown or f'a {spec.redis_type}'} and never expires. If that is data, give"
                " the lock a name of its own"
            )
    return ""


def _shortened(value: bytes) -> bytes:
    return value if len(value) <= _MAX_SHOWN_BYTES else value[:_MAX_SHOWN_BYTES] + b"..."
