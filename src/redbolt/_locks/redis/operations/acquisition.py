"""The arguments of an acquire that continues after its first attempt. Not needed for an uncontended lock."""

from __future__ import annotations

from dataclasses import dataclass

from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.profile.options import AcquireOptions
from redbolt._locks.redis.waiting.waiter import PipelinedCommands
from redbolt._redis.engine.drivers import LockSpec, Sender

__all__ = ["Acquisition"]


@dataclass(slots=True, eq=False)
class Acquisition:
    """One call of ``acquire`` whose first attempt was not granted, or was not sent.

    Attributes:
        lock: the lock.
        engine: the engine that sends the commands, for a thread or for an event loop.
        lease: the lease that the caller gets; see `redbolt._locks.redis.operations.leases.new_lease`.
        options: the options of this acquire. None for the lock's defaults.
        pipelined: a transaction's reads, which are pipelined with the request that acquires the lock.
        started_ns: when the caller began to wait. 0 for the time of the first attempt.
        spec: the request parameters for the acquire attempts. None for the lock's defaults.
    """

    lock: RedisLock
    engine: Sender
    lease: Lease
    options: AcquireOptions | None = None
    pipelined: PipelinedCommands | None = None
    started_ns: int = 0
    spec: LockSpec | None = None
