"""TypedDicts for the ``**options`` of the services. They build on the options of the locks."""

from __future__ import annotations

from typing import Final, TypedDict

from redbolt._base.arguments import Seconds
from redbolt._locks.keywords import BlockingKeywords, PathKeywords, SchemaKeywords, TimeoutKeywords
from redbolt._locks.redis.keywords import (
    CommonKeywords,
    EngineName,
    FenceKeywords,
    LockKeywords,
    QuorumKeywords,
    RedLockKeywords,
    SemaphoreKeywords,
)


class StockLockKeywords(TypedDict, total=False):
    """The options that a `redbolt.Stock` shares with locks."""

    blocking_timeout: Seconds | None
    replicas: int | None
    replica_timeout: Seconds | None
    replica_fsync: bool
    node_timeout: Seconds | None
    engine: EngineName | None


class StockKeywords(StockLockKeywords, total=False):
    """Options of a `redbolt.Stock`."""

    keep: Seconds
    log: str | bytes | None
    lock: str | bytes | None
    fail_on_data_loss: bool


class RateLimiterKeywords(BlockingKeywords, total=False):
    """Options of a `redbolt.RateLimiter`."""

    prefix: str | bytes
    node_timeout: Seconds | None
    engine: EngineName | None


class ConnectKeywords(TimeoutKeywords, RedLockKeywords, SemaphoreKeywords, SchemaKeywords):
    """Options of `redbolt.connect`."""


class LockedKeywords(RedLockKeywords, PathKeywords, SchemaKeywords):
    """Options of `redbolt.locked`."""


class _JobKeywords(TimeoutKeywords, CommonKeywords, QuorumKeywords, PathKeywords, SchemaKeywords):
    pass


class OnceKeywords(_JobKeywords, total=False):
    """Options of `redbolt.once`."""

    blocking_timeout: Seconds | None


class LeaderKeywords(_JobKeywords, FenceKeywords):
    """Options of `redbolt.leader`."""


class IdempotentKeywords(TimeoutKeywords, LockKeywords):
    """Options of `redbolt.idempotent`."""


FORGET_INHERITED_OPTIONS: Final = IdempotentKeywords.__annotations__.keys() - {"confirm_reentry"}
"""The defaults that `redbolt.forget_result` takes over from a factory, which has no method for it."""
