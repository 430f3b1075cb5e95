"""What the layers below the API classes know of a lock object."""

from __future__ import annotations

from typing import Protocol

from redbolt._engine import Engine
from redbolt._operations.state import LockState
from redbolt._profile.layout import Layout
from redbolt._profile.profile import Profile
from redbolt.lease import Lease

__all__ = ["RedisLock"]


class RedisLock(Protocol):
    """A lock on Redis, for threads or for tasks."""

    _key: bytes
    _engine: Engine
    _profile: Profile

    @property
    def _layout(self) -> type[Layout]: ...
    @property
    def _lock_state(self) -> LockState: ...
    @property
    def lease(self) -> Lease | None: ...
