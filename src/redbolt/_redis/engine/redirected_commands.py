"""Retries the pipelined commands of a request when Redis Cluster redirects them.

``ASKING`` does not help these commands: on the new server, data that has not migrated yet reads as missing.
They are retried while the lock is held, until one server has all of their keys. At the latest, that happens
when the migration finishes.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from redbolt._base.clock import now_ns
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import LockSpec, Operation, Request, Sender, Sleep
from redbolt._redis.protocol.commands import Command
from redbolt._redis.protocol.quorum import GRANTED
from redbolt._redis.protocol.server_errors import REDIRECTION, SLOT_MIGRATION_TIMEOUT_NS
from redbolt.errors import quoted

__all__ = ["redirection", "retry_while_redirected"]

_BACKOFF_NS: Final = 20_000_000


def redirection(votes: Votes) -> str:
    """Return the first redirection error among the pipelined commands' replies, or an empty string."""
    for reply in votes.replies()[0]:
        if isinstance(reply, str) and re.match(REDIRECTION, reply):
            return reply
    return ""


def retry_while_redirected(
    engine: Sender, spec: LockSpec, call: tuple[Command, tuple[bytes, ...]], new_votes: Callable[[], Votes]
) -> Operation[Votes]:
    """Retry a read-only command and the pipelined commands of ``new_votes`` until none is redirected.

    Raises:
        NodesUnavailable: the slot is still moving after `SLOT_MIGRATION_TIMEOUT_NS`.
    """
    until_ns = now_ns() + SLOT_MIGRATION_TIMEOUT_NS
    while True:
        votes = new_votes()
        yield Request(votes, call[0], spec.key, call[1], spec.quorum, spec.node_timeout_ns)
        if votes.verdict != GRANTED or not (cause := redirection(votes)):
            return votes
        if now_ns() >= until_ns:
            raise spec.errors.NodesUnavailable(
                f"the slot of {quoted(spec.key)} is still moving to another server: try again later",
                spec.key,
                {engine.nodes[0].address: cause},
            )
        yield Sleep(now_ns() + _BACKOFF_NS)
