"""When the key of a lock may be free on each node, by what the nodes report to the first waiter.

A node is asked for the TTL of the key, which makes it report the next change. The key may be free after a
change, when its TTL is over, and when the node cannot report. Nodes are asked again every second, which also
finds lost messages and silent connections.
"""

from __future__ import annotations

import weakref
from typing import Final

from redbolt._base.clock import NEVER
from redbolt._engine import HUNG_UP, KEY_CHANGED, NODE_READY, TTL_REPORTED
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
_STALE_NS: Final = 5000 * _MS  # a mailbox that was silent for so long is checked
_RENEWAL_NS: Final = 100 * _MS  # a key that changes less often, and stays taken, is probably being renewed


def growing_pause_ns(failures: int, round_ns: int = 0) -> int:
    """A random pause of up to a second. Its bound is a few rounds, and doubles with each failure in a row."""
    return int(jitter(min(2 * max(_MS, round_ns) << min(failures, 10), _ASK_NS)))


class Watch:
    """What one waiter hears from the nodes.

    Attributes:
        method: the way of waiting that it uses now.
        listener: receives the events; None before the first wait, and while it polls.
    """

    listener: Listener | None = None
    _ask_ns: tuple[()] | list[int] = ()  # for each node, when it is asked; empty before the first wait
    _changed = 0  # a bit for each node that has reported a change since the last attempt
    _untracked = -1  # for each that does not report the next one
    _blind = 0  # for each that does not know the method
    _in_vain_ns = NEVER  # when an attempt was last refused after a change
    _best_again_ns = NEVER  # when the methods that were dropped are tried again

    def __init__(
        self, engine: Sender, queue: Queue, waiter: Waiter, waiting: str | None, joins: bool
    ) -> None:
        """``waiting`` is the only way that may be used, or None. ``joins``: whether it may join a queue."""
        self._engine, self._queue, self._waiter, self._forced = engine, queue, waiter, waiting
        self._spec = spec = waiter.spec
        self._best = spec.methods or (METHODS if spec.channel else ("queue", "tracking", "polling"))
        self._joins = joins
        self._use(waiting or self._best[0])
        if waiting == "polling":
            self._report()

    def _use(self, method: str, reason: str = "") -> None:
        """Wait in this way from now on."""
        queue, spec = self._queue, self._spec
        if method == "queue" and not (self._joins and spec.has_queue):
            method = "tracking"
        elif method == "queue" and (why := why_no_queue(queue.engine, spec.key)):
            method, reason = "tracking", f"there is no queue on the server: {why}"
        self.method, self._reason = method, reason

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
            self._use(self._best[min(self._best.index(self.method) + 1, len(self._best) - 1)], reason)
        self._changed = -1
        self._report()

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
        self.listener, self._ask_ns, self._untracked, self._blind = None, (), -1, 0

    # ---- the rule ----

    def free_ns(self) -> int:
        """When the key may be free on a quorum of nodes."""
        if not self._ask_ns:
            return 0 if self._changed else NEVER
        maybe = self._changed | self._blind
        times = sorted([0 if maybe >> index & 1 else ends_ns for index, ends_ns in enumerate(self._ends_ns)])
        return times[max(self._spec.quorum - 1, self._blind.bit_count())]

    def refused(self, now: int) -> None:
        """An attempt has failed: ask the nodes again that seemed to be free."""
        self._in_vain_ns, self._changed = now if self._changed else NEVER, 0
        for index in range(len(self._ask_ns)):
            if self._untracked >> index & 1 or self._ends_ns[index] <= now:
                self._ask_ns[index], self._ends_ns[index] = 0, NEVER  # type: ignore[index]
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
        if not self._ask_ns:
            count = len(self._engine.nodes)
            self._ask_ns, self._ends_ns, self._losses = [0] * count, [NEVER] * count, [0] * count
        nodes = 0
        for index in [ticket.node] if ticket is not None and is_behind else range(len(self._ask_ns)):
            if now >= self._ask_ns[index] and not self._blind >> index & 1:
                nodes |= 1 << index  # where the key does not tell, attempts take the place of these queries
                self._ask_ns[index] = now + (_ASK_NS if is_behind or not spec.retry_ns else 5 * _STALE_NS)
                self._ends_ns[index] = min(self._ends_ns[index], self._ask_ns[index])  # unless it answers
            until_ns = until_ns if self._blind >> index & 1 else min(until_ns, self._ask_ns[index])
        if nodes:
            if not is_behind:
                self._report()
            listener.track(spec.key, nodes, spec.node_timeout_ns, spec.channel * (self.method == "channel"))
        return Wait(listener, until_ns)

    def take(self, ticket: Ticket | None, what: int, index: int, value: int, now: int) -> None:
        """Take an event of the listener."""
        bit, has_mailbox = 1 << index, ticket is not None and ticket.node == index
        if not self._ask_ns:  # it has relied on the mailbox; `listen` checks that again
            return
        if what == KEY_CHANGED:
            self._untracked |= bit if self.method != "channel" else 0
            if now > self._in_vain_ns + _RENEWAL_NS and not self._spec.retry_ns:
                self._ask_ns[index], self._in_vain_ns = 0, now
            else:
                self._changed |= bit
        elif what == TTL_REPORTED:
            if self._untracked & bit and ticket is not None and has_mailbox and ticket.word == b"behind":
                ticket.confirm_ns = 0  # it may have been taken for dead before it has subscribed
            if self._spec.retry_ns:  # the TTL does not tell whether a change was missed
                self._changed |= self._untracked & bit
            has_no_end = value == -1 or (value == -2 and self._spec.retry_ns)
            self._ends_ns[index] = NEVER if has_no_end else now + (value + 1) * _MS
            self._untracked &= ~bit
            self._losses[index] = 0
        elif what == NODE_READY:
            self._untracked |= bit
            self._ask_ns[index] = 0
        elif not value:
            self._untracked |= bit
            self._losses[index] += 1
            self._ask_ns[index] = self._ends_ns[index] = now + growing_pause_ns(self._losses[index])
        else:
            self._blind |= bit
            if value == HUNG_UP:
                self.restore(now + _ASK_NS)
            if has_mailbox or self._blind.bit_count() == len(self._ask_ns):
                lasting = "it does not know or permit SUBSCRIBE with CLIENT TRACKING" * (value != HUNG_UP)
                self.drop(index, lasting)
