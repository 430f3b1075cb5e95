"""When the key of a lock may be free on each node, by what the nodes report to the first waiter.

A node is asked for the TTL of the key, which makes it report the next change. The key may be free after a
change, when its TTL is over, and when the node cannot report. Nodes are asked again every second, which also
finds lost messages and silent connections.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from redbolt._base.clock import NEVER
from redbolt._engine.contract import HUNG_UP, KEY_CHANGED, NODE_READY, TTL_REPORTED
from redbolt._engine.drivers import Sender, Wait
from redbolt._engine.listener import Listener, board_for
from redbolt._waiting.queue import Queue, Waiting
from redbolt._waiting.server_queue import Ticket, refuse_queue, why_no_queue
from redbolt._waiting.waiter import Waiter
from redbolt.errors import quoted
from redbolt.retry import jitter

__all__ = ["METHODS", "Watch", "growing_pause_ns"]

METHODS: Final = ("queue", "tracking", "channel", "polling")
_MS: Final = 1_000_000
_ASK_NS: Final = 1000 * _MS
_RARELY_NS: Final = 30_000 * _MS  # where the key does not tell, attempts take the place of these queries
_STALE_NS: Final = 5000 * _MS  # a mailbox that was silent for so long is checked
_RENEWAL_NS: Final = 100 * _MS  # a key that changes less often, and stays taken, is probably being renewed


def growing_pause_ns(failures: int, round_ns: int = 0) -> int:
    """A random pause of up to a second. Its bound is a few rounds, and doubles with each failure in a row."""
    return int(jitter(min(2 * max(_MS, round_ns) << min(failures, 10), _ASK_NS)))


@dataclass(slots=True)
class _Node:
    """What is known of the key on one node."""

    ask_ns: int = 0  # when it is asked next
    free_ns: int = NEVER  # when the key ends, or the node is overdue
    changed_ns: int = 0  # when it has last reported a change
    has_changed: bool = False  # since the last attempt
    is_tracked: bool = False  # whether it reports the next change
    is_blind: bool = False  # whether it does not know the method
    losses: int = 0  # of its connection, in a row


class Watch:
    """What one waiter hears from the nodes.

    Attributes:
        method: the way of waiting that it uses now.
        listener: receives the events; None before the first wait, and while it polls.
    """

    def __init__(
        self, engine: Sender, queue: Queue, waiter: Waiter, waiting: str | None, joins: bool
    ) -> None:
        """``waiting`` is the only way that may be used, or None. ``joins``: whether it may join a queue."""
        self._engine, self._queue, self._waiter, self._forced = engine, queue, waiter, waiting
        self._spec = spec = waiter.spec
        self._best = spec.methods or (METHODS if spec.channel else ("queue", "tracking", "polling"))
        self._joins = joins
        self.listener: Listener | None = None
        self._nodes: Sequence[_Node] = ()  # empty until it tracks the key
        self._has_missed = False  # whether the key may have changed while it did not track it
        self._was_in_vain = False  # whether the last attempt was refused after a change
        self._best_again_ns = NEVER  # when the methods that were dropped are tried again
        self._use(waiting or self._best[0])

    def _use(self, method: str, reason: str = "") -> None:
        """Wait in this way from now on."""
        queue, spec = self._queue, self._spec
        if method == "queue" and not (self._joins and spec.has_queue):
            method = "tracking"
        elif method == "queue" and (why := why_no_queue(queue.engine, spec.key)):
            method, reason = "tracking", f"there is no queue on the server: {why}"
        self.method, self._reason = method, reason
        if method == "polling":  # the others are reported when they are first used
            self._report()

    def _report(self) -> None:
        """Publish the way of waiting, and why it is used.

        Raises:
            SetupError: it is not the one that was asked for.
        """
        usual = "it was asked for" if self._forced else "the best that there is"
        self._queue.method = Waiting(self.method.replace("queue", "tracking"), self._reason or usual)
        if self._forced and self._reason:
            key, (node, _, cause) = self._spec.key, self._reason.partition(" does not")
            raise self._spec.errors.SetupError(
                f"cannot wait for {quoted(key)}: {self._reason}", key, {node: self._reason} if cause else {}
            )

    def drop(self, index: int, reason: str = "") -> None:
        """Go on with the next best method, since a node does not have this one."""
        self.close()
        if self.method == "queue" and reason:
            refuse_queue(self._queue.engine, index, reason)
            self._use("queue")
        else:
            reason = f"{self._engine.nodes[index].address} does not know or permit waiting by {self.method}"
            self._use("polling" if self._forced else self._best[self._best.index(self.method) + 1], reason)
        self._has_missed = True

    def restore(self, when_ns: int) -> None:
        """Try the best method again after an attempt from then on: the servers may have changed."""
        self._best_again_ns = when_ns

    def open(self, ticket: Ticket | None) -> Listener:
        """The listener. Its board changes with the server of a cluster's slot, and after a fork."""
        board, listener = board_for(self._engine, self.method), self.listener
        name = b"" if ticket is None else ticket.value
        if listener is None or listener.board is not board or listener.ticket != name:
            if listener is not None:
                self.close()
            listener = self.listener = board.listener_type(board, self._waiter.wake_event, name)
            self._waiter.listener = weakref.ref(listener)
        return listener

    def close(self) -> None:
        """Stop listening. May be called again."""
        if self.listener is not None:
            self.listener.close()
        self.listener, self._nodes = None, ()

    # ---- the rule ----

    def free_ns(self) -> int:
        """When the key may be free on a quorum of nodes."""
        if self._has_missed or not self._nodes:
            return 0 if self._has_missed else NEVER
        times = sorted([0 if node.has_changed else node.free_ns for node in self._nodes if not node.is_blind])
        blind = len(self._nodes) - len(times)  # the key may be free on those at any time
        return times[max(self._spec.quorum - blind, 1) - 1]

    def refused(self, now: int) -> None:
        """An attempt has failed: ask the nodes again that seemed to be free."""
        self._was_in_vain = self._has_missed = False
        for node in self._nodes:
            self._was_in_vain |= node.has_changed
            node.has_changed = False
            if not node.is_tracked or node.free_ns <= now:
                node.ask_ns, node.free_ns = 0, NEVER
        if now >= self._best_again_ns and not self._forced:
            self._best_again_ns = NEVER
            if self._reason:
                self.close()
                self._use(self._best[0])

    def listen(self, ticket: Ticket | None, now: int, until_ns: int) -> Wait:
        """Ask the nodes that are due, and return the step that waits for their events; see `take`. One who is
        behind others in the queue on the server only needs its mailbox.
        """
        is_behind = ticket is not None and ticket.word == b"behind"
        spec, listener = self._spec, self.listener
        if ticket and listener and is_behind and now < listener.board.heard_ns[ticket.node] + _STALE_NS:
            return Wait(listener, until_ns)
        listener = self.open(ticket)
        self._nodes, due = self._nodes or [_Node() for _ in self._engine.nodes], 0
        for index, node in enumerate(self._nodes):
            if node.is_blind or (ticket is not None and is_behind and index != ticket.node):
                continue
            if now >= node.ask_ns:
                due |= 1 << index
                node.ask_ns = now + (_RARELY_NS if spec.retry_ns and not is_behind else _ASK_NS)
                node.free_ns = min(node.free_ns, node.ask_ns)  # unless it answers
            until_ns = min(until_ns, node.ask_ns)
        if due and not is_behind:
            self._report()
        if due:
            listener.track(spec.key, due, spec.node_timeout_ns, spec.channel * (self.method == "channel"))
        return Wait(listener, until_ns)

    def take(self, ticket: Ticket | None, what: int, index: int, value: int, now: int) -> None:
        """Take an event of the listener."""
        if not self._nodes:  # it has relied on the mailbox; `listen` checks that again
            return
        node, tells = self._nodes[index], not self._spec.retry_ns  # whether the key tells that it is free
        if what == KEY_CHANGED:
            if self._was_in_vain and tells and now > node.changed_ns + _RENEWAL_NS:
                node.ask_ns = 0
            else:
                node.has_changed = True
            node.changed_ns = now
            node.is_tracked &= self.method == "channel"
        elif what == TTL_REPORTED:
            if not node.is_tracked and ticket is not None and ticket.word == b"behind":
                ticket.confirm_ns = 0  # it may have been taken for dead before it has subscribed
            # An earlier answer may have been for a waiter with another channel, before this one subscribed.
            may_have_missed = not node.is_tracked or (self.method == "channel" and value == -2)
            node.has_changed |= may_have_missed and not tells
            has_no_end = value == -1 or (value == -2 and not tells)
            node.free_ns = NEVER if has_no_end else now + (value + 1) * _MS
            node.is_tracked, node.losses = True, 0
        elif what == NODE_READY:
            node.is_tracked, node.ask_ns = False, 0
        elif not value:
            node.is_tracked, node.losses = False, node.losses + 1
            node.ask_ns = node.free_ns = now + growing_pause_ns(node.losses)
        else:
            node.is_blind = True
            if value == HUNG_UP:
                self.restore(now + _ASK_NS)
            if (ticket is not None and ticket.node == index) or all(one.is_blind for one in self._nodes):
                lasting = "it does not know or permit SUBSCRIBE with CLIENT TRACKING" * (value != HUNG_UP)
                self.drop(index, lasting)
