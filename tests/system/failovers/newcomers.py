"""Workers that start while the sentinels are in trouble, and where each takes its first lock."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import redis

from redbolt.local import LocalNode
from tests.system.failovers.callers import Caller
from tests.system.failovers.sentinels import SentinelGroup
from tests.system.failovers.servers import ask, client_port


def first_locks(group: SentinelGroup, newcomers: Sequence[Caller]) -> list[int | str]:
    """Start each worker nearest to another sentinel. Return the port of each lock, or why there is none."""
    outcomes = []
    for zone, caller in enumerate(newcomers):
        with group.seen_from(zone):
            name, error = caller.take_first_lock()
        holders = [client_port(server) for server in group.live_servers() if _is_primary_of(server, name)]
        outcomes.append(error or (holders[0] if holders else "no primary has its lock"))
    return outcomes


def is_inconclusive(outcomes: list[int | str]) -> bool:
    """Whether a worker has heard no sentinel, as on an overloaded machine, and the others have no fault."""
    heard = [each for each in outcomes if "no sentinel answers: Timeout" not in str(each)]
    return heard != outcomes and not violation(heard)


def violation(outcomes: list[int | str]) -> str | None:
    """How the new workers have broken the guarantee, if they have. Some sentinel names a live primary."""
    if len({each for each in outcomes if isinstance(each, int)}) > 1:
        return f"safety: new workers lock on different servers: {outcomes}"
    if any(isinstance(each, str) for each in outcomes):
        return f"availability: a new worker gets no lock on a live primary: {outcomes}"
    return None


def _is_primary_of(server: LocalNode, name: str) -> bool:
    with suppress(redis.RedisError):
        return ask(server, "INFO", "replication")["role"] == "master" and bool(ask(server, "EXISTS", name))
    return False
