"""The fast block of a thread that waits only for other processes, as a worker of gunicorn does on a hot key.

All workers wait while one of them runs Python between its wake-up and its release. So it waits by the general
algorithm, but holds the lock as a fast block. Its key has a queue, and rule 1 of
`redbolt._holders.fast_blocks` is that no lock state and no other waiter uses that.
"""

from __future__ import annotations

from functools import partial
from typing import Any, NamedTuple

from redbolt._base import events
from redbolt._base.clock import now_ns
from redbolt._engine import Votes
from redbolt._engine.drivers import LockSpec, run
from redbolt._engine.shared_tracker import tracker_for
from redbolt._holders.blocks import anchor_of_block
from redbolt._holders.fast_blocks import holders
from redbolt._profile.options import AcquireOptions
from redbolt._profile.python_blocks import PythonBlock, has_plain_methods
from redbolt._redis.quorum import GRANTED, REFUSED
from redbolt._waiting.names import queues_of
from redbolt._waiting.queue import Queue
from redbolt._waiting.turn import wait_for_turn
from redbolt._waiting.waiter import Reader, Waiter
from redbolt.errors import LockError
from redbolt.lease import Lease

__all__ = ["HotBlock", "enter_hot"]


class _Outcome(NamedTuple):
    """The result of a wait that has ended without an attempt, in the form of the votes of one."""

    token: bytes
    started_ns: int
    valid_until_ns: int
    maybe_written: int
    verdict: int = GRANTED
    yes: int = 0

    @property
    def ended_ns(self) -> int:
        return self.started_ns


class HotBlock(PythonBlock):
    """A fast block that has waited in the queue on the server."""

    queue: Queue
    spec: LockSpec

    def is_wanted(self) -> bool:
        return self.queue.name.users() is not None or bool(self.queue.waiters)

    def take(self, got: Any) -> None:
        """Keep the votes of the grant."""
        if isinstance(got, Lease):  # a holder in the process has come between, and hands the lock off
            lease, got = got, _Outcome(got.value, got.started_ns, got.valid_until_ns, got.maybe_written)
            lease.end()
        self.votes = got

    def release(self, sender: Any, votes: Votes | None = None) -> None:
        ticket = self.queue.ticket
        leaving = None if ticket is None else ticket.leaving()
        super().release(sender, None if leaving is None else sender.votes(leaving.commands, 1))
        if ticket is not None:
            ticket.leave(sender, self.queue, self.release_votes)


def enter_hot(
    lock: Any, begun: list[Any], options: AcquireOptions | None = None, reader: Reader | None = None
) -> bool:
    """As `FastBlocks.enter`, after that has sent nothing. If the time is over, the votes are a refusal."""
    engine, key = lock._engine, lock._key
    for queue in queues_of(key, lock._layout.acquire):
        if queue.engine is engine and queue.name.users() is None and not queue.waiters and queue.is_hot():
            break
    else:
        return False
    retry, blocking, timeout = options[:3] if options else (lock.retry, lock.blocking, lock.blocking_timeout)
    if (
        not blocking
        or timeout == 0
        or retry.count is not None
        or key in holders
        or not has_plain_methods(lock)
    ):
        return False
    block = HotBlock(lock, None, anchor_of_block(3), reader is not None)
    profile, spec = queue.last_spec
    if profile is not lock._profile or (block.layout is not None and block.layout.extra != spec.extra):
        spec = lock._new_lock_state().spec
        queue.last_spec = lock._profile, spec
    if not spec.has_queue:
        return False
    started_ns = now_ns()
    refusal: Any = _Outcome(b"", started_ns, 0, 0, REFUSED)
    block.queue, block.spec, block.votes = queue, spec, refusal
    begun.append(block)
    waiter = Waiter(spec, engine, block.caller.owner, True, reader, block.label)
    deadline_ns = None if timeout is None else started_ns + int(timeout * 1e9)
    steps = wait_for_turn(
        engine,
        queue,
        waiter,
        retry,
        block.take,
        partial(tracker_for, engine),
        started_ns=started_ns,
        deadline_ns=deadline_ns,
    )
    try:
        run(steps, engine)
    except LockError as error:
        if events.observers:
            events.report("failed", lock, started_ns, 0, error.causes)
        raise
    if reader is None or reader.received_with(block.votes.token) is block.votes:
        return block.begin(lock)
    block.anchor = None  # the general algorithm reads the data
    return False
