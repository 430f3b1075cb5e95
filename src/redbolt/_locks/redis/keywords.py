"""TypedDicts for the ``**options`` that public functions forward to a lock on Redis.

`redbolt.Lock` and `redbolt.RedLock` document each option.
"""

from __future__ import annotations

from typing import Literal, TypedDict

from redbolt._base.arguments import Seconds
from redbolt._base.retry import Retry
from redbolt._locks.keywords import BlockingKeywords
from redbolt._locks.redis.lease.loss_notifier import OnLost

type EngineName = Literal["native", "pure"]
type WaitingMethod = Literal["queue", "tracking", "channel", "polling"]


# ---- groups of options ----


class _ServerKeywords(TypedDict, total=False):
    prefix: str | bytes
    node_timeout: Seconds | None
    engine: EngineName | None
    waiting: WaitingMethod | None


class FenceKeywords(TypedDict, total=False):
    fence: bool


class QuorumKeywords(TypedDict, total=False):
    quorum: int | None
    retry_count: int
    retry_delay: Seconds
    clock_drift_factor: float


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


class CommonKeywords(LeaseKeywords, total=False):
    sleep: Seconds
    thread_local: bool
    raise_on_release_error: bool


# ---- the options of each call ----


class CounterKeywords(_ServerKeywords, total=False):
    """Options of a latch or a plain semaphore."""

    sleep: Seconds


class UnfencedKeywords(BlockingKeywords, CommonKeywords):
    """Options of the lock types that do not take ``fence``."""


class SemaphoreKeywords(UnfencedKeywords, total=False):
    """Options of a `redbolt.Semaphore`."""

    expire_idle: bool


class MemberKeywords(CommonKeywords, FenceKeywords):
    """Options of each lock in a `redbolt.MultiLock`."""


class LockKeywords(UnfencedKeywords, FenceKeywords):
    """Options of a `redbolt.Lock`."""


class RedLockKeywords(LockKeywords, QuorumKeywords):
    """Options of a `redbolt.RedLock`."""


class ReentrantRedLockKeywords(UnfencedKeywords, QuorumKeywords):
    """Options of a `redbolt.ReentrantRedLock`."""
