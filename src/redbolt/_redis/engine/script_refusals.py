"""Finds out whether a write has failed because the servers do not run its script for this user."""

from __future__ import annotations

from redbolt._base.tokens import fresh_token
from redbolt._redis.engine.contract import Votes
from redbolt._redis.engine.drivers import Operation, Request, Sender
from redbolt._redis.protocol.commands import Command
from redbolt._redis.protocol.quorum import FAULT, GRANTED, NO, UNDECIDED
from redbolt._redis.protocol.server_errors import ErrorCategory, classify_error

__all__ = ["has_known_refusal", "is_script_refused"]


def has_known_refusal(votes: Votes) -> bool:
    """Return whether some node has answered that it does not know or permit the command."""
    return any(map(_is_known_refusal, _errors_by_node(votes).values()))


def is_script_refused(engine: Sender, request: Request, fallback: Command, grace_ns: int) -> Operation[bool]:
    """Return whether ``fallback`` should follow a request, because some node has refused its script.

    A server may refuse scripts in its own words, but an unknown error may also be a proxy's outage. And a
    minority may refuse every command. A probe tells these cases apart; ``grace_ns`` limits its wait for slow
    nodes.
    """
    votes = request.votes
    errors = _errors_by_node(votes)
    refusing = [node for node, error in errors.items() if _is_known_refusal(error)]
    if votes.verdict == GRANTED and refusing:
        # With a larger quorum, the other nodes' votes would end the wait for the minority.
        probe = yield from _probe(engine, request._replace(quorum=1), fallback, grace_ns)
        outcomes = probe.outcomes()
        return any(outcomes[node][0] == NO for node in refusing)
    if votes.verdict != UNDECIDED:
        return False
    if refusing:
        return True
    if not any(map(_is_unknown_reply, errors.values())):
        return False
    if (yield from _probe(engine, request, request.command, grace_ns)).verdict != UNDECIDED:
        return False
    return (yield from _probe(engine, request, fallback, grace_ns)).verdict != UNDECIDED


def _errors_by_node(votes: Votes) -> dict[int, bytes]:
    return {node: text.encode() for node, (vote, text) in enumerate(votes.outcomes()) if vote == FAULT}


def _is_known_refusal(error: bytes) -> bool:
    return classify_error(error) in (ErrorCategory.UNSUPPORTED, ErrorCategory.SETUP)


def _is_unknown_reply(error: bytes) -> bool:
    return error.startswith(b"ERR ") and classify_error(error) == ErrorCategory.UNKNOWN


def _probe(engine: Sender, request: Request, command: Command, grace_ns: int) -> Operation[Votes]:
    """Send ``command`` with a token that nobody has, which changes nothing."""
    votes = engine.votes()
    votes.awaits_all = True
    votes.max_grace_ns = grace_ns
    args = fresh_token(), *request.args[1:]
    yield request._replace(votes=votes, command=command, args=args)
    return votes
