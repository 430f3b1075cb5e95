"""Warns if all sentinels fail, or name different primaries, for ten seconds. It chooses no address."""

from __future__ import annotations

import logging

from redbolt._base.background import real_lock
from redbolt._base.clock import now_ns
from redbolt._redis.clients.discovery import log_in_background
from redbolt._redis.clients.sentinel import Reply, SentinelPrimary, rival_primaries
from redbolt._redis.clients.sentinel_state import ANSWER_TTL_NS

__all__ = ["SentinelHealth"]

_WARNING_DELAY_NS = 10_000_000_000
_SILENT = "no sentinel has named a primary for 10 s, so a failover would be missed. Run `redbolt doctor`"
_SPLIT = "the sentinels have named different primaries for 10 s ({}), so two clients can hold the same lock"
_ENDS = {_SILENT: "a sentinel names a primary again", _SPLIT: "the sentinels no longer disagree"}


class SentinelHealth:
    """What the listeners of one primary have heard last."""

    def __init__(self, primary: SentinelPrimary) -> None:
        self.rivals = ""  # the primaries, if the sentinels disagree
        self._primary = primary
        self._mutex = real_lock()
        self._replies: dict[int, tuple[Reply, int]] = {}  # with their times, by the sentinel's position
        self._failed: set[int] = set()  # the sentinels that have failed since the last reply of any
        self._began_ns: dict[str, int] = {}  # for each present trouble
        self._logged: set[str] = set()  # the present troubles that have had their warning

    def note(self, position: int, reply: Reply | None) -> None:
        """Record a sentinel's reply, or None for a failure, and log what has lasted or ended."""
        with self._mutex:
            now = now_ns()
            self._failed = set() if reply else self._failed | {position}
            if reply:
                self._replies[position] = reply, now
            elif position in self._replies and now > self._replies[position][1] + ANSWER_TTL_NS:
                del self._replies[position]
            self.rivals = rivals = rival_primaries([each for each, _ in self._replies.values()])

            is_present = {_SILENT: len(self._failed) == len({*self._primary.sentinels}), _SPLIT: rivals}
            self._began_ns = {each: self._began_ns.get(each, now) for each in _ENDS if is_present[each]}
            due = {each for each, began_ns in self._began_ns.items() if now >= began_ns + _WARNING_DELAY_NS}
            logged, self._logged = self._logged, due
        for trouble in logged - due:
            log_in_background(logging.INFO, "%s: %s", self._primary.label, _ENDS[trouble])
        for trouble in due - logged:
            log_in_background(logging.WARNING, "%s: %s", self._primary.label, trouble.format(rivals))
