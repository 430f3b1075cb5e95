"""What the semaphores for threads and for tasks have in common."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from redbolt._base.arguments import Seconds, whole
from redbolt._engine.drivers import Sender, Step
from redbolt._holders.states import HolderState
from redbolt._lock.backend import LockBackend
from redbolt._lock.base import LockBase
from redbolt._operations.numbers import ask_number
from redbolt._profile.layout import Layout
from redbolt._profile.redisson import PermitLayout
from redbolt._redis.commands import PERMIT_COUNT
from redbolt.node import Node, NodeLike

__all__ = ["PermitLock", "check_permits", "count_permits"]

_MOST = 1 << 31


def check_permits(permits: int) -> int:
    """Check how many permits there are to be."""
    permits = whole(permits, "permits")
    if not 1 <= permits < _MOST:
        raise ValueError(f"permits must be from 1 to {_MOST - 1}, not {permits}")
    return permits


class PermitLock(LockBase):
    """A lock that as many may hold at once as there are permits."""

    permits: int
    _layout = PermitLayout

    def __init__(
        self,
        client: NodeLike,
        name: str | bytes,
        permits: int,
        timeout: Seconds | None = None,
        **options: Any,
    ) -> None:
        object.__setattr__(self, "permits", check_permits(permits))
        super().__init__(client, name, timeout, **options)

    _construct = __init__

    def _arguments(self) -> dict[str, Any]:
        return {**super()._arguments(), "permits": self.permits}

    def _make_layout(self, key: bytes, nodes: tuple[Node, ...]) -> Layout:
        return PermitLayout(key, nodes, self.permits)


def count_permits(
    lock: LockBackend, engine: Sender, state: HolderState, permits: int | None = None
) -> Generator[Step, Any, int]:
    """How many permits are free; with a number, after there are so many in all."""
    wanted = b"" if permits is None else b"%d" % check_permits(permits)
    return (yield from ask_number(engine, lock.spec, PERMIT_COUNT, wanted, *lock.layout.extra))
