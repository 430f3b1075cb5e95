"""What a thread or task holds on ZooKeeper, in the form that `redbolt._holders` expects of a lease."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import Any

from redbolt._base.clock import now_ns
from redbolt._zookeeper.recipe import Contender
from redbolt.errors import quoted

__all__ = ["Claim"]

_log = logging.getLogger("redbolt")


class Claim:
    """One caller's hold on a node. A reader shares the node that its caller has already.

    Attributes:
        key: the name of the lock.
        owner: the number of the thread or task.
        count: how often it was acquired and not released.
        blocks: how many of these holds belong to ``with`` blocks.
        found_lost: its release has found it lost.
    """

    _caller: Any = None  # see `redbolt._holders.callers`, also for `_slot`
    _slot: Any = 0
    _request: object = None  # see `redbolt._holders.requests`
    release_unknown = False  # the session repeats such a release by itself

    def __init__(self, key: bytes, contender: Contender, owner: int) -> None:
        self.key, self.contender, self.owner = key, contender, owner
        self.count, self.blocks = 1, 0
        self.found_lost = False
        self.acquired_ns = now_ns()
        contender.claims += 1

    @property
    def ended(self) -> bool:
        return not self.count

    @property
    def holds(self) -> bool:
        """Whether it has inner holds."""
        return self.count > 1

    @property
    def held(self) -> bool:
        return self.count > 0 and self.contender.held

    @property
    def fence(self) -> int:
        return self.contender.fence

    @property
    def lost_reason(self) -> str:
        return self.contender.reason

    def supervise(self, on_lost: Callable[[Any, str], object] | None) -> None:
        """Start a thread that reports a loss, and removes the node at the end of ``max_hold``."""
        threading.Thread(
            target=self._supervise, args=(on_lost,), name="redbolt zookeeper loss", daemon=True
        ).start()

    def _supervise(self, on_lost: Callable[[Any, str], object] | None) -> None:
        contender = self.contender
        while self.held:
            contender.over.wait(min(0.2, (contender.valid_until_ns() - now_ns()) / 1e9))
        if self.ended:
            return
        if contender.hold_until_ns is not None:
            contender.abandon()
        try:
            if on_lost is not None:
                on_lost(self, self.lost_reason)
        except Exception:
            _log.exception("on_lost of lock %s has failed", quoted(self.key))
