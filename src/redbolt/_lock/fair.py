"""Waiting for a lock whose order is kept by the server."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any

from redbolt._engine import Votes
from redbolt._engine.drivers import OpenTracker, Sender, Step
from redbolt._profile.options import AcquireOptions
from redbolt._waiting.queue import Queue, Waiter
from redbolt._waiting.turn import wait_for_turn
from redbolt.lease import Lease

if TYPE_CHECKING:
    from redbolt._lock.backend import LockBackend

__all__ = ["wait_in_server_queue"]


def wait_in_server_queue(
    lock: LockBackend,
    engine: Sender,
    open_tracker: OpenTracker,
    owner: int,
    options: AcquireOptions,
    first: Votes | None,
    started_ns: int,
    deadline_ns: int | None,
    got: Callable[[Votes | Lease], None],
) -> Generator[Step, Any, bool]:
    """Wait where the server keeps the order, after a ``first`` attempt that was not granted. Each waiter asks
    for itself, always with the same token, and has a channel of its own on which it is told of its turn.
    """
    token = options.token or lock.layout.new_token()
    spec = lock.spec._replace(
        extra=(b"%d" % lock.layout.patience_ms,),
        channel=b"%b:%b" % (lock.spec.channel, token),
        methods=("channel", "polling"),
    )
    queue = Queue(lock.engine)
    queue.last_votes = first  # they count if no time is left for another attempt
    waiter = Waiter(spec, engine, owner, accepts_handoff=False)
    acquired = False
    try:
        acquired = yield from wait_for_turn(
            engine, spec, queue, waiter, None, token, options.retry, lock.options.waiting,
            started_ns, deadline_ns, got, open_tracker,
        )  # fmt: skip
        return acquired
    finally:
        lock.queue.method = queue.method
        if not acquired:
            spec.undo(engine, token, -1)  # that also leaves the queue
