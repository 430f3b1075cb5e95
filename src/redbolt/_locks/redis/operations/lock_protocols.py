"""Protocols that describe what the internal operations need from a lock object."""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar, Protocol

from redbolt._base.arguments import Seconds
from redbolt._base.events import What
from redbolt._base.retry import Retry
from redbolt._locks.holders.callers import Caller, OwnableLock
from redbolt._locks.holders.loss import Loss
from redbolt._locks.redis.lease.holds import Terms
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.lease.loss_notifier import OnLost
from redbolt._locks.redis.operations.steps_protocol import LockSteps
from redbolt._locks.redis.profile.layout import Layout
from redbolt._locks.redis.profile.options import AcquireOptions
from redbolt._locks.redis.profile.profile import Profile
from redbolt._locks.redis.waiting.queue import Queue
from redbolt._redis.clients.valkey_errors import Errors
from redbolt._redis.engine import Engine
from redbolt._redis.engine.drivers import LockSpec

__all__ = ["BlockingLock", "RedisLock"]


class RedisLock(OwnableLock[Lease], Protocol):
    """A lock on Redis, for threads or for tasks.

    Attributes:
        _lease_terms: the lease length and renewal settings, normally shared through the profile. A reentrant
            lease tells lock objects apart by this value's identity, so a lock with ``on_lost`` has its own
            copy.
        _token_label: a label that replaces the caller's name and line of code in tokens; empty for none.
    """

    _blocks_threads: ClassVar[bool]
    _server_key: bytes
    _lock_engine: Engine
    _lock_profile: Profile
    _lock_layout: Layout
    _lock_errors: Errors
    _lease_terms: Terms
    _on_lost: OnLost | None
    _token_label: bytes
    _refusal_event: ClassVar[What]
    _lock_steps: LockSteps
    _own_leases: dict[int, Lease]
    _own_queue: Queue | None
    thread_local: bool
    blocking: bool
    blocking_timeout: float | None
    retry: Retry

    @property
    def _lock_spec(self) -> LockSpec: ...
    @property
    def _wait_queue(self) -> Queue: ...
    @property
    def lease(self) -> Lease | None: ...
    def _current_caller(self) -> Caller: ...
    def _acquire_options(
        self, sleep: None = None, blocking: bool | None = None, blocking_timeout: Seconds | None = None
    ) -> AcquireOptions: ...
    def _check_transactions(self) -> None: ...
    def _node_faults(self) -> dict[str, str]: ...
    def _new_queue(self) -> Queue: ...
    def _keep_queue(self, queue: Queue) -> None: ...
    def _hand_over(self, lease: Lease) -> None: ...
    def _loss_of(self, lease: Lease | None) -> Loss: ...


class BlockingLock(RedisLock, Protocol):
    """A lock for threads. A derived class or a test may have replaced these methods."""

    @property
    def acquire(self) -> Callable[[], object]: ...
    @property
    def release(self) -> Callable[[], object]: ...
