"""What a thread or task holds, in the form of `redbolt._holders.any_lease.AnyLease`."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import Any

from redbolt._base.clock import now_ns
from redbolt._holders.callers import Caller, Name
from redbolt._holders.requests import Request
from redbolt._sessions.backend import SessionGrant
from redbolt.errors import quoted

__all__ = ["Claim"]

_log = logging.getLogger("redbolt")
_CHECK_S = 0.2  # the end of a session wakes nobody, so a loss is looked for this often


class Claim:
    """One caller's hold on a lock. A reader shares the grant that its caller has already.

    Attributes:
        key: the name of the lock.
        owner: the number of the thread or task.
        count: how often it was acquired and not released.
        blocks: how many of these holds belong to ``with`` blocks.
        found_lost: its release has found it lost.
    """

    _caller: Caller
    _holder_key: int | Name = 0
    _request: Request | None = None
    release_unknown = False  # the backend repeats such a release by itself

    def __init__(self, key: bytes, grant: SessionGrant, owner: int) -> None:
        self.key = key
        self.grant = grant
        self.owner = owner
        self.count = 1
        self.blocks = 0
        self.found_lost = False
        self.acquired_ns = now_ns()
        grant.claims += 1

    @property
    def ended(self) -> bool:
        return not self.count

    @property
    def holds(self) -> bool:
        """Whether it has inner holds."""
        return self.count > 1

    @property
    def held(self) -> bool:
        return self.count > 0 and self.grant.held

    @property
    def fence(self) -> int:
        return self.grant.fence

    @property
    def lost_reason(self) -> str:
        return self.grant.reason

    def drop_hold(self) -> None:
        """Take back one hold. With the last one, it stops sharing its grant."""
        self.count -= 1
        if self.ended:
            self.grant.claims -= 1

    def supervise(self, on_lost: Callable[[Any, str], object] | None) -> None:
        """Start a thread that reports a loss, and gives the lock up at the end of ``max_hold``."""
        threading.Thread(target=self._supervise, args=(on_lost,), name="redbolt loss", daemon=True).start()

    def _supervise(self, on_lost: Callable[[Any, str], object] | None) -> None:
        grant = self.grant
        while self.held:
            grant.over.wait(min(_CHECK_S, (grant.valid_until_ns() - now_ns()) / 1e9))
        if self.ended:
            return

        if grant.hold_until_ns is not None:
            grant.abandon()
        try:
            if on_lost is not None:
                on_lost(self, self.lost_reason)
        except Exception:
            _log.exception("on_lost of lock %s has failed", quoted(self.key))
