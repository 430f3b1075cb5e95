"""Fast blocks: ``with`` on a free lock as one call of the native engine each way.

A lock object begins without a queue, holder states or leases. A fast block needs none of them: it has the
token and the renewal itself. These rules keep it apart from the general algorithms:

1. A block is fast only while nothing else in the process uses its key: no queue, and no other fast block.
2. Whoever needs more, in any thread, first creates the queue and then promotes the fast block: it gets a
   `Lease`, and is an ordinary block from then on.
3. A request that does not simply succeed goes on in the general algorithm, with its votes.

``_core/fast_blocks.pxi`` and `redbolt._profile.python_blocks` implement the protocols of this module.
"""

from __future__ import annotations

import threading
import weakref
from types import SimpleNamespace
from typing import Any, Final, Protocol

from redbolt._base import process
from redbolt._engine import Renewal, Votes
from redbolt._engine.drivers import Sender
from redbolt._holders import blocks, labels, threads
from redbolt._holders.loss_notifier import losses_of
from redbolt._waiting.names import names
from redbolt.lease import Lease, Terms

__all__ = ["SHARED", "FastBlock", "FastBlocks", "holders", "lease_of"]

holders: Final[dict[bytes, weakref.ref[Any]]] = {}
"""By key, the lock object that has a fast block."""
mutex = threading.RLock()
"""Held during a promotion. It is reentrant for signal handlers: each step may be repeated."""


def _after_fork() -> None:
    global mutex
    mutex = threading.RLock()
    holders.clear()


process.on_fork(_after_fork)


class FastBlock(Protocol):
    """One block. It also has the attributes of a `Block`, which its promotion fills.

    Attributes:
        key, value: the key and the token.
        votes, release_votes: those of the attempt, and of the delete if that was sent.
        renewal: None for a fixed lease.
        caller: the `CallingThread`, or a weak reference to the task. If the lock kept a task alive whose loop
            is closed, the lease would be renewed forever.
        layout: that of the lock; None for a plain key.
        has_ended: whether `end` has succeeded.
        lock_state: the one that it is being promoted to, so that an interrupted promotion can continue.
    """

    key: bytes
    value: bytes
    votes: Votes
    release_votes: Votes | None
    renewal: Renewal | None
    terms: Terms
    receipt_key: bytes | None
    process_generation: int
    in_transaction: bool
    has_ended: bool
    anchor: object
    caller: Any
    layout: Any
    lock_state: Any
    lease: Lease | None

    def attempt(self, sender: Sender) -> Any:
        """Send the attempt. A task awaits the result."""

    def begin(self, lock: object) -> bool:
        """Begin the block, as the lock's ``_fast_block``. False: the attempt was not granted, or rule 1."""

    def claim(self) -> bool:
        """Make `end` fail from now on. False if the block has ended."""

    def left(self, task: object) -> float:
        """Seconds of validity, if the caller is inside the block. 0.0: the lease has to be asked."""

    def end(self, lock: object) -> bool:
        """End the block. False, and nothing is changed, if it has to be promoted. The renewal ends, too,
        except that of a transaction, which lasts until its commit is written.
        """

    def release(self, sender: Sender) -> Any:
        """Send the delete, after `end`. A task awaits the result."""

    def is_released(self, sender: Sender) -> bool:
        """Whether the delete has left nothing to do."""

    def exit(self, lock: object) -> bool:
        """For a thread: `end`, `release` and `is_released` in one call."""


class FastBlocks(Protocol):
    """Begins the fast blocks of one profile. Its caller is a method such as ``__enter__``. A transaction
    passes the commands that read its data.
    """

    def prepare(
        self, lock: object, task: object, commands: bytes = ..., count: int = ...
    ) -> FastBlock | None:
        """A block whose attempt is not sent yet; None if it cannot be fast."""

    def enter(self, lock: object, begun: list[FastBlock], commands: bytes = ..., count: int = ...) -> bool:
        """For a thread: `prepare`, `FastBlock.attempt` and `FastBlock.begin` in one call. The block is added
        to ``begun`` before anything is sent, so that an interrupt can undo it.
        """


def lease_of(block: FastBlock, owner: int, lock: weakref.ref[Any]) -> Lease:
    """The lease of a fast block; created if it has none."""
    if block.lease is None:
        lease = Lease(block.key, block.terms.lease_ms, block.votes, owner, lock)
        lease.generation, lease.receipt_key = block.process_generation, block.receipt_key or b""
        lease.in_transaction = block.in_transaction
        if block.renewal is not None:
            lease.renewal, lease.renewal_terms = block.renewal, block.terms
        block.lease = lease
    return block.lease


def _calling_thread() -> threads.CallingThread:
    caller = SHARED.of_thread.caller = threads.CallingThread()
    return caller


SHARED: Final = SimpleNamespace(
    holders=holders,
    names=names,
    of_thread=threading.local(),
    calling_thread=_calling_thread,
    context=blocks.enclosing,
    between=blocks.BETWEEN,
    anchor_of_block=blocks.anchor_of_block,
    skipped=labels.is_library,
    label_for=labels.label_for,
    wake_event_of=lambda engine: losses_of(engine).wake_event,
)
"""What the native code uses of the layers above it."""
