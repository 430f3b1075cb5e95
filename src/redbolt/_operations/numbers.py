"""Numbers that a server keeps: a command whose reply is a status with a number."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from redbolt._engine.drivers import LockSpec, Round, Sender, Step
from redbolt._engine.outcomes import unavailable_error
from redbolt._redis.commands import Command
from redbolt._redis.quorum import GRANTED
from redbolt.errors import SetupError, quoted

__all__ = ["ask_number"]


def ask_number(
    engine: Sender, spec: LockSpec, command: Command, *arguments: bytes
) -> Generator[Step, Any, int]:
    """Send a command to the one node of a lock, and return the number that it replies.

    Raises:
        NodesUnavailable, SetupError: the node did not reply, or the key is of another type.
    """
    votes = engine.votes()
    yield Round(votes, command, spec.key, arguments, 1, spec.node_timeout_ns)
    if votes.verdict != GRANTED:
        raise unavailable_error(engine, votes, spec, "cannot count")
    [(_, text)] = votes.outcomes()
    try:
        return int(text)
    except ValueError:
        raise SetupError(f"cannot count {quoted(spec.key)}: its key holds no number", spec.key) from None
