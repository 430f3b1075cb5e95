"""How the lock of a job that runs once in a period is stored."""

from __future__ import annotations

import random
from collections.abc import Generator
from typing import Any, Final, NamedTuple

from redbolt._base.clock import now_ns
from redbolt._engine import Votes
from redbolt._engine.drivers import Ask, OpenTracker, Sender, Sleep, Step
from redbolt._holders.states import HolderState
from redbolt._lock.backend import LockBackend
from redbolt._profile.layout import CommandCall, StringLayout, companion
from redbolt._profile.options import AcquireOptions
from redbolt._redis.commands import ONCE_ACQUIRE, ONCE_RELEASE, ONCE_RESTS
from redbolt._redis.quorum import GRANTED
from redbolt._waiting.queue import Reader
from redbolt.errors import NodesUnavailable
from redbolt.lease import Lease
from redbolt.node import Node

__all__ = ["OnceBackend", "OnceLayout", "Period"]

_PAUSES: Final = (0.05, 0.1, 0.2)  # seconds at most, before the next try


class Period(NamedTuple):
    """How often a job runs, all in milliseconds.

    Attributes:
        every: the period.
        least: for how long it does not run again after a run has begun, even if that has failed.
        early: by how much a run may come before it is due, since neither clocks nor schedulers are exact.
    """

    every: int
    least: int
    early: int


class OnceLayout(StringLayout):
    """A string key with a token, and a second key that remembers the last run.

    Attributes:
        period: how often the job runs.
        began_ns: when the run has begun.
        done: whether it has succeeded.
    """

    acquire = ONCE_ACQUIRE
    delete = ONCE_RELEASE
    hand_off = None
    restore = None
    has_companions = True
    has_transactions = False

    def __init__(self, key: bytes, nodes: tuple[Node, ...], period: Period) -> None:
        self._memory = companion("redbolt_once", key)
        self.period = period
        self.extra = (self._memory, b"%d" % max(period.every, period.least))
        self.began_ns = now_ns()
        self.done = False

    def release(self, lease: Lease) -> CommandCall:
        every, least, early = self.period
        held_ms = (now_ns() - self.began_ns) // 1_000_000
        numbers = (every, least, held_ms, early, self.done)
        return ONCE_RELEASE, (lease.value, self._memory, *(b"%d" % number for number in numbers))


class OnceBackend(LockBackend):
    """Tries again on several servers, unless a quorum remembers a run: of hosts that begin at the same moment
    each may get some of the servers, and nobody the quorum.
    """

    def granted(self, state: HolderState, owner: int, made: list[Lease], votes: Votes) -> None:
        super().granted(state, owner, made, votes)
        made[-1].touch((1 << len(self.engine.nodes)) - 1)  # all remember the run, also if they were not asked

    def acquire(
        self,
        engine: Sender,
        open_tracker: OpenTracker,
        state: HolderState,
        owner: int,
        options: AcquireOptions,
        first: Votes | None,
        made: list[Lease],
        started_ns: int = 0,
        reader: Reader | None = None,
    ) -> Generator[Step, Any, bool]:
        memory, rest = self.layout.extra
        for pause in _PAUSES if self.options.quorum > 1 else ():
            try:
                if (yield from super().acquire(engine, open_tracker, state, owner, options, first, made)):
                    return True
            except NodesUnavailable:
                pass
            votes = engine.votes()
            yield Ask(votes, ONCE_RESTS, memory, (rest,), self.options.quorum, self.options.node_timeout_ns)
            if votes.verdict == GRANTED:
                return False
            yield Sleep(now_ns() + int(random.uniform(0.2, 1) * pause * 1e9))
            first = None
        return (yield from super().acquire(engine, open_tracker, state, owner, options, first, made))
