"""TypedDicts for the ``**options`` that public functions forward to a lock.

`redbolt.Lock` and `redbolt.RedLock` document each option.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal, TypedDict

from redbolt._base.arguments import Seconds
from redbolt._base.retry import Retry
from redbolt._locks.holders.loss_notifier import OnLost

type EngineName = Literal["native", "pure"]
type WaitingMethod = Literal["queue", "tracking", "channel", "polling"]


# ---- groups of options ----


class _ServerKeywords(TypedDict, total=False):
    prefix: str | bytes
    node_timeout: Seconds | None
    engine: EngineName | None
    waiting: WaitingMethod | None


class _BlockingKeywords(TypedDict, total=False):
    blocking: bool
    blocking_timeout: Seconds | None


class _TimeoutKeywords(TypedDict, total=False):
    timeout: Seconds | None


class _FenceKeywords(TypedDict, total=False):
    fence: bool


class _QuorumKeywords(TypedDict, total=False):
    quorum: int | None
    retry_count: int
    retry_delay: Seconds
    clock_drift_factor: float


class _PathKeywords(TypedDict, total=False):
    path: str | None


class _SchemaKeywords(TypedDict, total=False):
    schema: str | None


class LeaseKeywords(_ServerKeywords, total=False):
    """The keyword-only options that all locks with a lease have."""

    retry: Retry | None
    max_handoffs: int
    local_queue: bool
    renew: bool | None
    max_hold: Seconds | None
    on_lost: OnLost | None
    restart_grace: Seconds | None
    replicas: int | None
    replica_timeout: Seconds | None
    replica_fsync: bool
    confirm_release: bool
    confirm_reentry: bool


class _CommonKeywords(LeaseKeywords, total=False):
    sleep: Seconds
    thread_local: bool
    raise_on_release_error: bool


# ---- the options of each call ----


class CounterKeywords(_ServerKeywords, total=False):
    """Options of a latch or a plain semaphore."""

    sleep: Seconds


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


class RateLimiterKeywords(_BlockingKeywords, total=False):
    """Options of a `redbolt.RateLimiter`."""

    prefix: str | bytes
    node_timeout: Seconds | None
    engine: EngineName | None


class UnfencedKeywords(_BlockingKeywords, _CommonKeywords):
    """Options of the lock types that do not take ``fence``."""


class SemaphoreKeywords(UnfencedKeywords, total=False):
    """Options of a `redbolt.Semaphore`."""

    expire_idle: bool


class MemberKeywords(_CommonKeywords, _FenceKeywords):
    """Options of each lock in a `redbolt.MultiLock`."""


class LockKeywords(UnfencedKeywords, _FenceKeywords):
    """Options of a `redbolt.Lock`."""


class RedLockKeywords(LockKeywords, _QuorumKeywords):
    """Options of a `redbolt.RedLock`."""


class ReentrantRedLockKeywords(UnfencedKeywords, _QuorumKeywords):
    """Options of a `redbolt.ReentrantRedLock`."""


class ConnectKeywords(_TimeoutKeywords, RedLockKeywords, SemaphoreKeywords, _SchemaKeywords):
    """Options of `redbolt.connect`."""


class LockedKeywords(RedLockKeywords, _PathKeywords, _SchemaKeywords):
    """Options of `redbolt.locked`."""


class _JobKeywords(_TimeoutKeywords, _CommonKeywords, _QuorumKeywords, _PathKeywords, _SchemaKeywords):
    pass


class OnceKeywords(_JobKeywords, total=False):
    """Options of `redbolt.once`."""

    blocking_timeout: Seconds | None


class LeaderKeywords(_JobKeywords, _FenceKeywords):
    """Options of `redbolt.leader`."""


class IdempotentKeywords(_TimeoutKeywords, LockKeywords):
    """Options of `redbolt.idempotent`."""


class SessionMemberKeywords(TypedDict, total=False):
    """Options of each lock in a MultiLock on ZooKeeper or a database."""

    prefix: str
    thread_local: bool
    max_hold: Seconds | None
    on_lost: Callable[[Any, str], object] | None


class SessionKeywords(_BlockingKeywords, SessionMemberKeywords):
    """The options that locks on ZooKeeper and on a database have in common."""


class SqlKeywords(SessionKeywords, _SchemaKeywords):
    """Options of a lock on a database."""


class SqlConnectKeywords(_TimeoutKeywords, SqlKeywords):
    """Options of `redbolt.sql.connect`."""


class ZooKeeperKeywords(SessionKeywords, _PathKeywords):
    """Options of a lock on ZooKeeper."""


class ZooKeeperConnectKeywords(_TimeoutKeywords, ZooKeeperKeywords):
    """Options of `redbolt.zookeeper.connect`."""
