"""One lock of a transaction, from its acquire until the commit has passed it on."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, NamedTuple

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._engine import Votes
from redbolt._engine.drivers import Attempt, OpenTracker, Sender, Step
from redbolt._holders.blocks import Block, enter_context
from redbolt._holders.states import HolderState
from redbolt._operations.acquire import acquire, agree_on_fence
from redbolt._operations.release import release
from redbolt._operations.state import Acquisition, LockState
from redbolt._profile.options import AcquireOptions
from redbolt._redis.commands import COMMANDS
from redbolt._redis.quorum import validity_end_ns
from redbolt._transaction.commands import Words
from redbolt._waiting.waiter import Reader, Waiter
from redbolt.lease import Lease

__all__ = ["HeldLock"]


class _Grant(NamedTuple):
    """What a `Lease` takes from the votes of an attempt, for a token that a commit has written."""

    token: bytes
    started_ns: int
    valid_until_ns: int
    maybe_written: int = 1


class HeldLock(Acquisition):
    """One lock of a transaction. Each step is recorded before it has an effect, so that `abort` can follow at
    any point.

    Attributes:
        block: that of the ``with`` statement.
    """

    block: Block | None = None
    _next_token = b""  # which the commit gives to the successor
    _next_lease: Lease | None = None
    _is_over = False

    def __init__(self, lock_state: LockState, state: HolderState, owner: int) -> None:
        super().__init__(lock_state, state, owner)
        self._lease_before = state.lease
        self._successor: list[Waiter] = []

    @property
    def lease(self) -> Lease:
        """The lease of the transaction."""
        return self.leases[-1]

    # ---- acquire ----

    def check_not_held(self) -> None:
        """Raise LockError if the caller holds the lock already."""
        lock_state, state, owner = self.lock_state, self.state, self.owner
        if state.lease is not None and lock_state.is_held_by(owner, state.lease):
            raise lock_state.errors.LockError(
                f"lock {lock_state.key!r} is held by this caller already: a transaction acquires it itself,"
                " and cannot be inside another block of the lock",
                lock_state.key,
            )

    def acquire(
        self,
        engine: Sender,
        open_tracker: OpenTracker,
        options: AcquireOptions,
        reader: Reader | None,
        started_ns: int,
        first: Votes | None = None,
    ) -> Generator[Step, Any, bool]:
        """Acquire the lock, and with it the reader's data if that is possible. False if it stays taken, or if
        its holder has served the reader. ``first`` are the votes of an earlier attempt.
        """
        lock_state, state, queue = self.lock_state, self.state, self.lock_state.queue
        if first is None and not queue.waiters and not queue.is_busy and not queue.is_hot():
            reads = reader or Reader(b"", 0)
            first = self.votes = lock_state.spec.votes(engine, reads.commands, reads.count)
            try:
                queue.is_busy = True
                if (yield Attempt(first, lock_state.arguments(state))):
                    self.take(first)
                    reads.receive(first.token, first)
            finally:
                queue.is_busy = False
                if not self.leases:
                    queue.wake_first()
        if self.leases:
            if lock_state.options.fence and not self.lease.fence_agreed:
                yield from agree_on_fence(lock_state, engine, self.lease)
            return True
        self.votes = first
        steps = acquire(self, engine, open_tracker, options, started_ns=started_ns, reader=reader)
        return (yield from steps)

    def take_over(self) -> None:
        """Take the lease that a `MultiLock` has acquired for the caller, if there is one."""
        lease = self.state.lease
        if (
            not self.leases
            and lease is not None
            and lease is not self._lease_before
            and lease.owner == self.owner
        ):
            self.leases.append(lease)

    def begin_block(self) -> None:
        """Record that a ``with`` block owns the lease, in whatever thread or task it goes on."""
        if self.block is None:
            self.block = Block(self, self.owner, self.state, self.lease, self.lock_state.options.terms)
            self.lock_state.blocks.begin(self.block)
            enter_context(self.block)

    # ---- commit ----

    def begin_commit(self) -> Words:
        """Take the lease from its holder, and reserve the next waiter. Returns the lock's words in the
        script. The lease is renewed until the commit is written, since the server may refuse or delay that.
        """
        lock_state, lease, queue = self.lock_state, self.lease, self.lock_state.queue
        hands_off = queue.waiters and queue.handoffs < lock_state.options.max_handoffs and lease.held
        queue.is_busy = True
        lease.release_unknown = lease.held  # one that is lost stays so
        lock_state.forget(self.state, lease)
        waiter = queue.reserve(self._successor) if hands_off else None
        if waiter is None:
            return lease.value, lock_state.spec.channel, b"", b""
        self._next_token = waiter.new_token()
        return lease.value, lock_state.spec.channel, self._next_token, b"%d" % waiter.spec.lease_ms

    @property
    def successor(self) -> Waiter | None:
        """The waiter that the commit hands the lock to."""
        return self._successor[0] if self._successor else None

    @property
    def was_handed_off(self) -> bool:
        """Whether the commit has given the lock to the successor."""
        return self._next_lease is not None

    def cancel_release(self) -> None:
        """The server has refused the commit, and the lock is still held."""
        lock_state, lease, queue = self.lock_state, self.lease, self.lock_state.queue
        lease.release_unknown = False
        if lease.on_lost is not None:
            lock_state.report_loss(lease)
        queue.lease = lease
        queue.is_busy = False
        self._next_token = b""
        self._return_successor()

    def pass_on(self, engine: Sender, votes: Votes | None, reader: Reader | None) -> None:
        """The server has written the commit.

        Args:
            engine: sends an undo.
            votes: of the request that has written it; None if only the receipt confirms that. It does not
                confirm the successor, whose token is then undone.
            reader: the one whose data is among the replies, if any.
        """
        waiter = self.successor
        if waiter is not None and votes is not None:
            spec = waiter.spec
            until_ns = validity_end_ns(votes.started_ns, spec.lease_ms, spec.drift_ns)
            if now_ns() < until_ns:
                if reader is not None and reader is waiter.reader:
                    reader.receive(self._next_token, votes)
                grant = _Grant(self._next_token, votes.started_ns, until_ns)
                self._next_lease = Lease(spec.key, spec.lease_ms, grant, waiter.owner)
        if waiter is None or (self._next_lease is not None and waiter.generation == process.generation):
            self._finish()
        else:
            self.abort(engine)

    # ---- the end without a commit ----

    def release(self, engine: Sender) -> Generator[Step, Any, None]:
        """Release the lock as a plain block does."""
        lease = self.lease
        lease.in_transaction, lease.count = False, 1
        yield from release(self.lock_state, engine, self.state, lease)
        self._is_over = True

    def abort(self, engine: Sender) -> None:
        """Let go of the lock without waiting for a reply. May be called again, and at any point."""
        lock_state = self.lock_state
        self.take_over()
        if not self.leases:
            self.undo(engine)
            return
        lease, spec = self.lease, lock_state.spec
        if self._is_over or lease.generation != process.generation:
            return
        lease.end()
        if not self._next_token:
            spec.undo(engine, lease.value, lease.maybe_written)
        elif (
            self._next_lease is None
        ):  # one script deletes either token, so the commit cannot come in between
            assert spec.hand_off is not None
            engine.undo(
                spec.key, self._next_token, -1, COMMANDS[spec.hand_off.undo], (*spec.extra, lease.value)
            )
        lock_state.forget(self.state, lease)
        self._finish()

    def _finish(self) -> None:
        """End the lease, and let the next waiter of the process go on."""
        lease, queue = self.lease, self.lock_state.queue
        lease.end(handed_off=self._next_lease is not None)
        self.lock_state.forget_loss(lease)
        queue.is_busy = False
        if self._next_lease is not None:
            queue.give(self._successor[0], self._next_lease)
        else:
            self._return_successor()
            queue.note_release(lease)
        self._is_over = True

    def _return_successor(self) -> None:
        for waiter in self._successor:
            self.lock_state.queue.return_to_front(waiter)
        self._successor.clear()
