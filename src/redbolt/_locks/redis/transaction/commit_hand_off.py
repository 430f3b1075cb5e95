"""The next waiter in this process, which receives the lock from a commit."""

from __future__ import annotations

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._locks.redis.lease.lease import GrantRecord, Lease
from redbolt._locks.redis.transaction.commands import CommandArguments
from redbolt._locks.redis.waiting.queue import Queue
from redbolt._locks.redis.waiting.waiter import PipelinedCommands, Waiter
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import Sender
from redbolt._redis.protocol.quorum import validity_end_ns

__all__ = ["CommitHandOff"]


class CommitHandOff:
    """A hand-off of the lock to the next waiter, as part of a commit.

    Each step is recorded before it takes effect, so `deliver_or_requeue` can be called after an interrupt at
    any point.

    Attributes:
        waiter: the first waiter in the queue; None if it does not accept a hand-off.
        token: the token that the commit writes for the waiter; empty for none.
        lease: the waiter's lease, once the server has confirmed the commit.
    """

    waiter: Waiter | None = None
    token = b""
    lease: Lease | None = None

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._reserved: list[Waiter] = []

    def reserve(self, engine: Sender) -> CommandArguments:
        """Take the first waiter out of the queue. Return its token and lease length as script arguments."""
        waiter = self.waiter = self._queue.reserve(self._reserved)
        if waiter is None:
            return b"", b""
        self.token = waiter.new_token()
        waiter.wake_if_other_engine(engine)
        return self.token, b"%d" % waiter.spec.lease_ms

    def confirm(self, votes: Votes | None, pipelined: PipelinedCommands | None) -> bool:
        """Create the waiter's lease after a successful commit.

        Return False if the waiter cannot use the lock, so that its token must be deleted from the server.

        Args:
            votes: the reply to the request that wrote the commit; None if the commit had to be resent.
            pipelined: the pipelined commands whose replies are in ``votes``, if any.
        """
        waiter = self.waiter
        if waiter is None:
            return True

        if votes is not None:
            until_ns = validity_end_ns(votes.started_ns, waiter.spec.lease_ms, waiter.spec.drift_ns)
            if now_ns() < until_ns:
                if pipelined is not None and pipelined is waiter.pipelined:
                    pipelined.receive(self.token, votes)
                grant = GrantRecord(self.token, votes.started_ns, until_ns, maybe_written=1)
                self.lease = Lease(waiter.spec.key, waiter.spec.lease_ms, grant)
        return self.lease is not None and waiter.generation == process.generation

    def deliver_or_requeue(self) -> None:
        """Deliver the lease to the waiter. If there is no lease, requeue the waiter at the front.

        This method is idempotent.
        """
        if self.lease is not None:
            self._queue.deliver(self._reserved[0], self.lease)
        else:
            self.token = b""
            self._queue.return_to_front(*self._reserved)
            self._reserved.clear()
