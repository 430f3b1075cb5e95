"""Tracks each server's uptime on the local clock. The reported uptime alone is unreliable: it can be off by
hours if the server's system clock is set just after startup.
"""

from __future__ import annotations

import re
from collections.abc import Hashable
from typing import Final

__all__ = ["ASK", "Run", "learn"]

ASK: Final = (
    b"local i = redis.call('INFO', 'server') "
    b"return (string.match(i, 'uptime_in_seconds:(-?%d+)') or '') .. ' ' "
    b".. (string.match(i, 'run_id:(%x+)') or '')"
)
"""A script that returns the uptime and the run ID of the server."""

_ANSWER = re.compile(rb"(-?)([0-9]{1,18}) ([0-9a-f]*)", re.IGNORECASE)
_LONGEST_S = 1 << 30
_S = 1_000_000_000


class Run:
    """One server process, from startup to shutdown. It started no later than ``born_ns``, and last
    replied at ``seen_ns``.
    """

    def __init__(self, born_ns: int, now: int) -> None:
        self.born_ns = born_ns
        self.seen_ns = now


_runs: dict[Hashable, dict[bytes, Run]] = {}
"""All server runs that this process has seen, keyed by server and then by Redis ``run_id``."""


def learn(server: Hashable, answer: bytes | int, now: int) -> Run | None:
    """Return the `Run` that a server's reply to the `ASK` script describes, or None if the reply is invalid.

    The uptime is in whole seconds, so the server may have started up to one second later than it says. It
    cannot have started before another run last answered. Whatever uptime it reports later, its age follows
    the local clock.
    """
    if isinstance(answer, int):
        return Run(now + (1 - min(max(0, answer), _LONGEST_S)) * _S, now)
    found = _ANSWER.fullmatch(answer)
    if found is None:
        return None
    uptime_s = 0 if found[1] else min(int(found[2]), _LONGEST_S)
    born_ns = now + (1 - uptime_s) * _S
    if not found[3]:
        return Run(born_ns, now)
    runs = _runs.setdefault(server, {})
    run = runs.get(found[3])
    if run is None:
        seen_ns = [min(other.seen_ns, now) for other in list(runs.values())]
        run = runs.setdefault(found[3], Run(max([born_ns, *seen_ns]), now))
    run.seen_ns = max(run.seen_ns, now)
    return run
