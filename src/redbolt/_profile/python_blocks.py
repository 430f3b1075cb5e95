"""Fast blocks in Python, the twin of ``_core/fast_blocks.pxi``; see `redbolt._holders.fast_blocks`.

Other threads run between its statements, so it checks and changes the tables under the mutex of promotions.
"""

from __future__ import annotations

import threading
import weakref
from typing import Any

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._base.process import ThreadLocal
from redbolt._base.tokens import new_token
from redbolt._engine import Renewal, Votes
from redbolt._engine.drivers import Sender
from redbolt._holders import fast_blocks
from redbolt._holders.blocks import anchor_of_block, enclosing, enter_context, leave_context
from redbolt._holders.fast_blocks import holders
from redbolt._holders.labels import place_label
from redbolt._holders.loss_notifier import losses_of
from redbolt._holders.threads import CallingThread
from redbolt._redis.quorum import GRANTED
from redbolt._waiting.names import names
from redbolt.lease import NEVER, Lease

__all__ = ["PythonBlock", "PythonBlocks", "has_plain_methods"]

_callers = ThreadLocal(CallingThread)


def has_plain_methods(lock: Any) -> bool:
    """Whether no derived class and no test has replaced the methods that a block stands for."""
    for name, method in lock._plain_methods:
        if getattr(getattr(lock, name), "__func__", None) is not method:
            return False
    return True


class PythonBlocks:
    """Begins the fast blocks of the pure engine."""

    def prepare(
        self, lock: Any, task: Any, commands: bytes | None = None, count: int = 0, depth: int = 2
    ) -> Any:
        key = lock._key
        if not key or key in names or key in holders or not has_plain_methods(lock):
            return None
        block = PythonBlock(lock, task, anchor_of_block(depth + 1), commands is not None)
        block.votes = lock._engine.votes(commands or b"", count)
        return block

    def enter(self, lock: Any, begun: list[Any], commands: bytes | None = None, count: int = 0) -> bool:
        block: PythonBlock | None = self.prepare(lock, None, commands, count, 3)
        if block is None:
            return False
        begun.append(block)
        block.attempt(lock._engine)
        return block.begin(lock)


class PythonBlock:
    """See `redbolt._holders.fast_blocks.FastBlock`."""

    votes: Votes
    value = label = b""
    release_votes: Votes | None = None
    renewal: Renewal | None = None
    lease: Lease | None = None
    layout: Any = None
    caller: Any
    receipt_key = owner = state = lock_state = _kept_lock = None
    has_ended = _is_open = False

    def __init__(self, lock: Any, task: Any, anchor: object, in_transaction: bool) -> None:
        process.check_process()
        self.process_generation, self._thread_kind = process.generation, threading.local
        self.key, self._engine, self._kind = lock._key, lock._engine, lock._layout
        self._settings, self.terms = lock._profile.settings, lock._profile.options.terms
        self.anchor, self.in_transaction = anchor, in_transaction
        self._is_of_task = task is not None
        self.caller = _callers.get() if task is None else weakref.ref(task)
        if self._kind.labels_tokens:
            self.label = place_label(self.caller.thread.name if task is None else task.get_name(), 3)
        else:
            self.layout = lock._make_layout(self.key, self._engine.nodes)

    def is_wanted(self) -> bool:
        """Whether something else in the process uses the key."""
        return self.key in names

    def attempt(self, sender: Any) -> Any:
        layout = self.layout
        token = (
            new_token(self.label) if layout is None else layout.new_token() if layout.makes_tokens else None
        )
        return sender.attempt(
            self.votes, self.key, token, self._settings, () if layout is None else layout.extra
        )

    def begin(self, lock: Any) -> bool:
        votes, terms, key = self.votes, self.terms, self.key
        if votes.verdict == GRANTED and self.process_generation == process.generation:
            self.value = votes.token
            if terms.renewed:
                self.renewal = self._engine.renew(
                    key, self.value, self._settings, votes, NEVER, losses_of(self._engine).wake_event
                )
            with fast_blocks.mutex:
                if not self.is_wanted() and key not in holders:
                    self._is_open = True
                    lock.__dict__["_fast_block"] = self
                    holders[key] = weakref.ref(lock)
                    if not self._is_of_task:
                        # The hold of a reentrant lock outlives its object.
                        self._kept_lock = lock if self._kind.is_reentrant else None
                        enter_context(self)  # type: ignore[arg-type]
                    return True
        self._stop()
        return False

    def _stop(self) -> None:
        self.anchor = self._kept_lock = None
        if self.renewal is not None:
            self.renewal.stop()

    def claim(self) -> bool:
        self._is_open, self._kept_lock = False, None
        return not self.has_ended

    def left(self, task: object) -> float:
        if not self._is_open or not self._is_same_process():
            return 0.0
        if task is not None:
            task = weakref.ref(task)  # an object has only one weak reference without a callback
        if self.caller is not (task if self._is_of_task else _callers.get()):
            return 0.0
        if not self._is_of_task and self not in enclosing.get():
            return 0.0
        return max(0, (self.renewal or self.votes).valid_until_ns - now_ns()) / 1e9

    def _is_same_process(self) -> bool:
        is_child = self.process_generation != process.generation or process.fork_is_pending()
        return not is_child and threading.local is self._thread_kind

    def end(self, lock: Any) -> bool:
        renewal = self.renewal
        if not self._is_same_process() or not has_plain_methods(lock):
            return False
        if now_ns() >= (renewal or self.votes).valid_until_ns or (
            renewal is not None and renewal.awaits_quorum
        ):
            return False
        with fast_blocks.mutex:
            if not self._is_open or self.is_wanted():
                return False
            self._is_open, self.has_ended = False, True
            del lock.__dict__["_fast_block"]
            holders.pop(self.key, None)
        if self.in_transaction:
            self.anchor = self._kept_lock = None
        else:
            self._stop()
        blocks = enclosing.get()
        if blocks and blocks[-1] is self:  # the usual case of `leave_context`, without its call
            enclosing.set(blocks[:-1])
        elif not self._is_of_task:
            leave_context(self)  # type: ignore[arg-type]
        return True

    def release(self, sender: Any, votes: Votes | None = None) -> Any:
        settings = self._settings
        written = self.votes.maybe_written | (0 if self.renewal is None else self.renewal.maybe_written)
        arguments = (self.value,) if self.layout is None else self.layout.release(self)[1]
        votes = self.release_votes = votes or sender.votes()
        return sender.round(
            votes,
            self._kind.delete,
            self.key,
            arguments,
            quorum=settings.quorum,
            node_timeout_ns=settings.node_timeout_ns,
            maybe_written=written,
        )

    def is_released(self, sender: Sender) -> bool:
        votes = self.release_votes
        if votes is None or votes.verdict != GRANTED or not votes.deleted or self.is_wanted():
            return False
        if self.receipt_key:
            sender.post(self._kind.delete_receipt, self.receipt_key, ())
        return True

    def exit(self, lock: Any) -> bool:
        if not self.end(lock):
            return False
        self.release(self._engine)
        return self.is_released(self._engine)


def _after_fork() -> None:
    global _callers
    _callers = ThreadLocal(CallingThread)


process.on_fork(_after_fork)
