"""TypedDicts for the ``**options`` that public functions forward to a lock.

`redbolt.Lock` and `redbolt.RedLock` document each option.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal, TypeAlias, TypedDict

from redbolt._base.arguments import Seconds
from redbolt._holders.loss_notifier import OnLost
from redbolt.retry import Retry

EngineName: TypeAlias = Literal["native", "pure"]
WaitingMethod: TypeAlias = Literal["queue", "tracking", "channel", "polling"]


# ---- groups of options ----


class _Server(TypedDict, total=False):
    prefix: str | bytes
    node_timeout: Seconds | None
    engine: EngineName | None
    waiting: WaitingMethod | None


class _Blocking(TypedDict, total=False):
    blocking: bool
    blocking_timeout: Seconds | None


class _Timeout(TypedDict, total=False):
    timeout: Seconds | None


class _Fence(TypedDict, total=False):
    fence: bool


class _Quorum(TypedDict, total=False):
    quorum: int | None
    retry_count: int
    retry_delay: Seconds
    clock_drift_factor: float


class _Path(TypedDict, total=False):
    path: str | None


class _Schema(TypedDict, total=False):
    schema: str | None


class LeaseKeywords(_Server, total=False):
    """The keyword-only options that all locks with a lease have."""

    retry: Retry | None
    max_handoffs: int
    local_queue: bool
    renew: bool | None
    max_hold: Seconds | None
    on_lost: OnLost | None
    restart_grace: Seconds | None
    replicas: int
    replica_timeout: Seconds | None
    replica_fsync: bool
    confirm_release: bool
    confirm_reentry: bool


class _Common(LeaseKeywords, total=False):
    sleep: Seconds
    thread_local: bool
    raise_on_release_error: bool


# ---- the options of each call ----


class CounterKeywords(_Server, total=False):
    """Options of a latch or a plain semaphore."""

    sleep: Seconds


class StockLockKeywords(TypedDict, total=False):
    """The options that a `redbolt.Stock` shares with locks."""

    blocking_timeout: Seconds | None
    replicas: int
    replica_timeout: Seconds | None
    replica_fsync: bool
    node_timeout: Seconds | None
    engine: EngineName | None


class StockKeywords(StockLockKeywords, total=False):
    """Options of a `redbolt.Stock`."""

    keep: Seconds
    log: str | bytes | None
    lock: str | bytes | None


class RateLimiterKeywords(_Blocking, total=False):
    """Options of a `redbolt.RateLimiter`."""

    prefix: str | bytes
    node_timeout: Seconds | None
    engine: EngineName | None


class UnfencedKeywords(_Blocking, _Common):
    """Options of the lock types that do not take ``fence``."""


class SemaphoreKeywords(UnfencedKeywords, total=False):
    """Options of a `redbolt.Semaphore`."""

    expire_idle: bool


class MemberKeywords(_Common, _Fence):
    """Options of each lock in a `redbolt.MultiLock`."""


class LockKeywords(UnfencedKeywords, _Fence):
    """Options of a `redbolt.Lock`."""


class RedLockKeywords(LockKeywords, _Quorum):
    """Options of a `redbolt.RedLock`."""


class ReentrantRedLockKeywords(UnfencedKeywords, _Quorum):
    """Options of a `redbolt.ReentrantRedLock`."""


class ConnectKeywords(_Timeout, RedLockKeywords, SemaphoreKeywords, _Schema):
    """Options of `redbolt.connect`."""


class LockedKeywords(RedLockKeywords, _Path, _Schema):
    """Options of `redbolt.locked`."""


class _Job(_Timeout, _Common, _Quorum, _Path, _Schema):
    pass


class OnceKeywords(_Job, total=False):
    """Options of `redbolt.once`."""

    blocking_timeout: Seconds | None


class LeaderKeywords(_Job, _Fence):
    """Options of `redbolt.leader`."""


class IdempotentKeywords(_Timeout, LockKeywords):
    """Options of `redbolt.idempotent`."""


class SessionMemberKeywords(TypedDict, total=False):
    """Options of each lock in a MultiLock on ZooKeeper or a database."""

    prefix: str
    thread_local: bool
    max_hold: Seconds | None
    on_lost: Callable[[Any, str], object] | None


class SessionKeywords(_Blocking, SessionMemberKeywords):
    """The options that locks on ZooKeeper and on a database have in common."""


class SqlKeywords(SessionKeywords, _Schema):
    """Options of a lock on a database."""


class SqlConnectKeywords(_Timeout, SqlKeywords):
    """Options of `redbolt.sql.connect`."""


class ZooKeeperKeywords(SessionKeywords, _Path):
    """Options of a lock on ZooKeeper."""


class ZooKeeperConnectKeywords(_Timeout, ZooKeeperKeywords):
    """Options of `redbolt.zookeeper.connect`."""
