"""Warns if all sentinels fail, or name different primaries, for ten seconds. It chooses no address."""

from __future__ import annotations

import logging
from typing import Final

from redbolt._base.background import real_lock
from redbolt._base.clock import now_ns
from redbolt._clients.discovery import log_in_background
from redbolt._clients.sentinel import Reply, SentinelPrimary, rival_primaries
from redbolt._clients.sentinel_state import ANSWER_TTL_NS

__all__ = ["SentinelHealth"]

_WARNING_DELAY_NS: Final = 10_000_000_000
_SILENT: Final = (
    "no sentinel has named a primary for 10 s, so a failover would be missed. Run `redbolt doctor`",
    "a sentinel names a primary again",
)
_SPLIT: Final = (
    "the sentinels have named different primaries in one epoch for 10 s ({}), so two clients can hold the"
    " same lock. Run `redbolt doctor`, and correct the sentinels that are wrong",
    "the sentinels no longer name different primaries",
)


class SentinelHealth:
    """What the listeners of one primary have heard last."""

    def __init__(self, primary: SentinelPrimary) -> None:
        self.rivals = ""  # the primaries, if the sentinels disagree
        self._primary, self._mutex = primary, real_lock()
        self._replies: dict[int, tuple[Reply, int]] = {}  # with their times, by the sentinel's position
        self._failed: set[int] = set()  # the sentinels that have failed since the last reply of any
        self._began_ns: dict[tuple[str, str], int] = {}  # for each present trouble
        self._logged: set[tuple[str, str]] = set()

    def note(self, position: int, reply: Reply | None) -> None:
        """Record a sentinel's reply, or None for a failure, and log what begins or ends."""
        with self._mutex:
            if reply is not None:
                self._replies[position] = reply, now_ns()
                self._failed.clear()
            else:
                self._failed.add(position)
                if position in self._replies and now_ns() > self._replies[position][1] + ANSWER_TTL_NS:
                    del self._replies[position]
            self.rivals = rival_primaries([each for each, _ in self._replies.values()])
            is_silent = len(self._failed) == len(self._primary.sentinels)
            records = [self._update(_SILENT, is_silent), self._update(_SPLIT, bool(self.rivals))]
        for level, text in filter(None, records):
            log_in_background(level, "%s: %s", self._primary.label, text)

    def _update(self, trouble: tuple[str, str], is_present: bool) -> tuple[int, str] | None:
        """Return the level and the text to log, if a trouble has lasted long enough, or has then ended."""
        warning, recovery = trouble
        if not is_present:
            self._began_ns.pop(trouble, None)
        is_due = is_present and now_ns() >= self._began_ns.setdefault(trouble, now_ns()) + _WARNING_DELAY_NS
        if is_due == (trouble in self._logged):
            return None
        self._logged ^= {trouble}
        return (logging.WARNING, warning.format(self.rivals)) if is_due else (logging.INFO, recovery)
