"""Lets an asyncio task wait for the loss of a lease."""

from __future__ import annotations

from functools import partial

from redbolt._base.arguments import Seconds
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.lease.loss import LeaseLoss
from redbolt._locks.redis.lease.loss_notifier import loss_notifier_for
from redbolt._redis.engine import Engine
from redbolt._redis.engine.event_loop import current

__all__ = ["Lost"]


class Lost(LeaseLoss):
    """An event that is set when a lease is lost. Tasks can await it with `wait`."""

    __slots__ = ("_engine",)

    def __init__(self, lease: Lease | None, engine: Engine) -> None:
        super().__init__(lease)
        self._engine = engine

    async def wait(self, timeout: Seconds | None = None) -> bool:
        """Wait until the lease is lost.

        Args:
            timeout: seconds to wait; None (the default): as long as the lease is held.

        Returns:
            True if the lease was lost; False if it was released or the timeout expired.
        """
        lease = self._lease
        loop = current()
        for end_ns in self._wake_times(timeout):
            assert lease is not None
            lease._expect()
            if lease.renewal is not None:
                loss_notifier_for(self._engine).wake_tasks_at_loss(lease)
            await loop.sleep_until(end_ns, unless=partial(lease._ends_before, end_ns))
        return self.is_set()
