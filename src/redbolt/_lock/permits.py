"""What the semaphores for threads and for tasks have in common."""

from __future__ import annotations

import logging
import re
from collections.abc import Generator
from functools import lru_cache
from typing import Any, Unpack

from redbolt._base.arguments import Seconds, check_bool, whole
from redbolt._base.signatures import constructor_of, lists_options
from redbolt._engine import Votes
from redbolt._engine.drivers import LockSpec, Sender, Step
from redbolt._holders.states import HolderState
from redbolt._lock.base import LockBase
from redbolt._operations.queries import ask_number
from redbolt._operations.state import Acquisition, LockState
from redbolt._profile.keywords import UnfencedKeywords
from redbolt._profile.layout import Layout
from redbolt._profile.redisson import PermitLayout
from redbolt._redis.command import DERIVES_KEYS
from redbolt._redis.commands import PERMIT_COUNT
from redbolt._redis.keys import tagged
from redbolt._redis.packing import pack_command
from redbolt.errors import quoted
from redbolt.lease import Lease
from redbolt.node import Node, NodeLike

__all__ = ["PermitLock", "check_permits", "count_permits"]

_MOST = 1 << 31
_TOTAL = b"return 'permits ' .. (redis.call('get', KEYS[1]) or 0) + redis.call('zcard', ARGV[1])"
_ID = re.compile(
    rb"\d[0-9a-f-]*"
)  # one name is checked for all that differ only in an id: the rest stay fast
_log = logging.getLogger("redbolt")


def check_permits(permits: int) -> int:
    """Check how many permits there are to be."""
    permits = whole(permits, "permits")
    if not 1 <= permits < _MOST:
        raise ValueError(f"permits must be from 1 to {_MOST - 1}, not {permits}")
    return permits


@lru_cache(maxsize=1024)
def _totals_seen(host: str, port: int, db: int, key: bytes, permits: int) -> set[int]:
    """The totals that the server has reported to this process. Callers add to the set."""
    return set()


class _SpecWithTotal(LockSpec):
    """Its attempts also read how many permits there are, in the same round trip."""

    __slots__ = ()

    def votes(self, engine: Sender, commands: bytes = b"", count: int = 0) -> Votes:
        holders = tagged(self.key) + b":timeout"
        total = pack_command((b"EVAL", DERIVES_KEYS + _TOTAL, b"1", self.key, holders))
        return super().votes(engine, total + commands, count + 1)


class _PermitState(LockState):
    """Compares ``permits`` with the server's total at the first grant, and lets an idle counter expire."""

    def __init__(self, lock: PermitLock, *arguments: Any) -> None:
        super().__init__(lock, *arguments)
        self._permits, self._expire_idle = lock.permits, lock._expire_idle
        self._totals = lock._totals
        self._usual = self.spec, self.sends_extra_commands
        if not self._totals:
            self.spec, self.sends_extra_commands = _SpecWithTotal(*self.spec), True

    def granted(self, acquisition: Acquisition, votes: Votes) -> None:
        super().granted(acquisition, votes)
        if type(self.spec) is _SpecWithTotal:
            self.spec, self.sends_extra_commands = self._usual
            for replies in votes.replies():
                for reply in replies:
                    if isinstance(reply, bytes) and reply.startswith(b"permits "):
                        self._compare(int(reply.split()[1]))

    def _compare(self, total: int) -> None:
        if total != self._permits and total not in self._totals:
            _log.warning(
                "semaphore %s has %d permits on the server, so permits=%d has no effect:"
                " call set_permits(%d) to change that for all processes",
                quoted(self.key), total, self._permits, self._permits,
            )  # fmt: skip
        self._totals.add(total)

    def begin_release(self, state: HolderState, lease: Lease) -> bool:
        return not self._expire_idle and super().begin_release(state, lease)

    def finish_release(self, engine: Sender, *arguments: Any, **options: Any) -> None:
        super().finish_release(engine, *arguments, **options)
        if self._expire_idle:
            engine.post(PERMIT_COUNT, self.key, (b"idle", *self.layout.extra))


class PermitLock(LockBase):
    """A lock that as many may hold at once as there are permits."""

    permits: int
    _expire_idle: bool
    _totals: set[int]
    _layout = PermitLayout
    _lock_state_type = _PermitState

    @lists_options(LockBase)
    @constructor_of("Semaphore")
    def __init__(
        self,
        client: NodeLike,
        name: str | bytes,
        permits: int,
        timeout: Seconds | None = None,
        *,
        expire_idle: bool = False,
        **options: Unpack[UnfencedKeywords],
    ) -> None:
        object.__setattr__(self, "permits", check_permits(permits))
        super().__init__(client, name, timeout, **options)
        node = self._profile.nodes[0]
        totals = _totals_seen(node.host, node.port, node.db, _ID.sub(b"0", self._key), self.permits)
        vars(self).update(_totals=totals, _expire_idle=expire_idle)
        if (expire_idle is not False and check_bool(expire_idle, "expire_idle")) or not totals:
            vars(self)["_fast_blocks"] = None

    _construct = __init__

    def _arguments(self) -> dict[str, Any]:
        optional = {"expire_idle": True} if self._expire_idle else {}  # older versions can unpickle the rest
        return {**super()._arguments(), "permits": self.permits, **optional}

    def _make_layout(self, key: bytes, nodes: tuple[Node, ...]) -> Layout:
        return PermitLayout(key, nodes, self.permits)


def count_permits(
    lock: LockState, engine: Sender, state: HolderState, permits: int | None = None
) -> Generator[Step, Any, int]:
    """How many permits are free; with a number, after there are so many in all."""
    wanted = b"" if permits is None else b"%d" % check_permits(permits)
    return (yield from ask_number(engine, lock.spec, PERMIT_COUNT, wanted, *lock.layout.extra))
