"""Tracks each server's uptime on the local clock. The reported uptime alone is unreliable: it can be off by
hours if the server's system clock is set just after startup.

Counterparts: _core/node_state.pxi.
"""

from __future__ import annotations

import re
from collections.abc import Hashable
from typing import Final

__all__ = ["UPTIME_SCRIPT", "ServerRun", "record_server_run"]

UPTIME_SCRIPT: Final = (
    b"local i = redis.call('INFO', 'server') "
    b"return (string.match(i, 'uptime_in_seconds:(-?%d+)') or '') .. ' ' "
    b".. (string.match(i, 'run_id:(%x+)') or '')"
)
"""A script that returns the uptime and the run ID of the server."""

_UPTIME_REPLY = re.compile(rb"(-?)([0-9]{1,18}) ([0-9a-f]*)", re.IGNORECASE)
_MAX_UPTIME_S = 1 << 30
_NS_PER_S = 1_000_000_000


class ServerRun:
    """One server process, from startup to shutdown. It started no later than ``started_ns``, and last
    replied at ``replied_ns``.
    """

    def __init__(self, started_ns: int, now: int) -> None:
        self.started_ns = started_ns
        self.replied_ns = now


_runs: dict[Hashable, dict[bytes, ServerRun]] = {}
"""All server runs that this process has seen, keyed by server and then by Redis ``run_id``."""


def record_server_run(server: Hashable, reply: bytes | int, now: int) -> ServerRun | None:
    """Return the `ServerRun` that a server's reply to the `UPTIME_SCRIPT` script describes, or None if the
    reply is invalid.

    The uptime is in whole seconds, so the server may have started up to one second later than it says. It
    cannot have started before another run last answered. Whatever uptime it reports later, its age follows
    the local clock.
    """
    if isinstance(reply, int):
        return ServerRun(now + (1 - min(max(0, reply), _MAX_UPTIME_S)) * _NS_PER_S, now)
    match = _UPTIME_REPLY.fullmatch(reply)
    if match is None:
        return None
    uptime_s = 0 if match[1] else min(int(match[2]), _MAX_UPTIME_S)
    started_ns = now + (1 - uptime_s) * _NS_PER_S
    if not match[3]:
        return ServerRun(started_ns, now)
    runs = _runs.setdefault(server, {})
    run = runs.get(match[3])
    if run is None:
        replied_ns = [min(other.replied_ns, now) for other in list(runs.values())]
        run = runs.setdefault(match[3], ServerRun(max([started_ns, *replied_ns]), now))
    run.replied_ns = max(run.replied_ns, now)
    return run
