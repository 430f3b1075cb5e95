"""Records when the sentinels, or a cluster's nodes, agree on a primary that accepts writes."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass

import redis

from redbolt.local import LocalNode
from tests.system.failovers.background import Background
from tests.system.failovers.cluster import Cluster
from tests.system.failovers.sentinels import SentinelGroup
from tests.system.failovers.servers import PREFIX, ask

GRACE = 1.5  # seconds from an agreement until the guarantee applies
GRACE_AFTER_REBUILD = 6.0
POLL_INTERVAL = 0.1
MAX_POLL_GAP = 0.7  # seconds; nobody knows what happened during a longer gap


@dataclass(eq=False)
class Agreement:
    """A period in which each poll found the same primary. Its times are by ``time.monotonic()``.

    Attributes:
        failovers: how many failovers came before it.
        is_obscured: see `SentinelGroup`.
        is_disputed: whether other sentinels name another primary in its epoch. Running workers must stay.
    """

    primary: LocalNode
    failovers: int
    is_obscured: bool
    grace: float
    since: float
    until: float
    is_disputed: bool = False

    @property
    def is_binding(self) -> bool:
        return (self.failovers > 0 or self.is_disputed) and not self.is_obscured


class Observer(Background):
    """Polls during a ``with`` block.

    Attributes:
        current: the agreement that the last poll found, if any.
    """

    def __init__(self, deployment: SentinelGroup | Cluster) -> None:
        super().__init__()
        self.current: Agreement | None = None
        self._deployment = deployment
        self._failovers, self._grace = 0, GRACE
        self._is_disputed = False
        self._deposed: LocalNode | None = None
        self._mutex = threading.Lock()

    def depose(self, primary: LocalNode, kind: str) -> None:
        """End the agreement on a primary, just before its failover."""
        with self._mutex:
            self.current, self._deposed = None, primary
            self._failovers += 1
            self._grace = GRACE_AFTER_REBUILD if kind == "rebuild" else GRACE

    def set_disputed(self, is_disputed: bool) -> None:
        """Begin a new agreement. A dispute gives no grace, since no worker has to move."""
        with self._mutex:
            self.current, self._is_disputed, self._grace = None, is_disputed, 0 if is_disputed else GRACE

    def _run(self) -> None:
        while not self._has_ended.wait(POLL_INTERVAL):
            with self._mutex:
                self._poll()

    def _poll(self) -> None:
        began, last, is_obscured = time.monotonic(), self.current, self._deployment.is_obscured
        primary, ended = self._working_primary(), time.monotonic()
        is_same = last and (last.primary, last.is_obscured) == (primary, is_obscured)
        if last and is_same and ended - last.until < MAX_POLL_GAP:
            last.until = began
        elif primary:
            self.current = Agreement(
                primary, self._failovers, is_obscured, self._grace, ended, ended, self._is_disputed
            )
        else:
            self.current = None

    def _working_primary(self) -> LocalNode | None:
        try:
            named = self._deployment.named_primaries()
            if len(named) != 1 or named & {self._deposed, *self._deployment.down}:
                return None
            # It may lack its replicas, or the leader of an earlier failover may have demoted it again.
            ask(primary := named.pop(), "SET", f"{PREFIX}probe", 1)
        except redis.RedisError:
            return None
        return primary
