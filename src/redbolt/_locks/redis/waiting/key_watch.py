"""Estimates when the key of a lock may be free on each node, from what the nodes report to the first waiter.

Querying a node for the key's TTL also subscribes to the key's next change. The key may be free after a
change, after its TTL expires, or when the node cannot report. The query is repeated every second, which also
detects lost notifications and dead connections.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from redbolt._base.clock import NEVER
from redbolt._base.retry import jitter
from redbolt._locks.redis.waiting.queue import Queue, Waiting, WaitMethod
from redbolt._locks.redis.waiting.server_queue import (
    Ticket,
    TicketState,
    mark_queue_unsupported,
    no_queue_reason,
)
from redbolt._locks.redis.waiting.waiter import Waiter
from redbolt._redis.engine.contract import CLOSED_IN_HANDSHAKE, KEY_CHANGED, NODE_READY, TTL_REPORTED
from redbolt._redis.engine.drivers import Sender, Wait
from redbolt._redis.engine.listener import Listener, dispatcher_for
from redbolt.errors import quoted

__all__ = ["STALE_NS", "WAIT_METHODS", "KeyWatch", "exponential_backoff_ns"]

WAIT_METHODS: Final = tuple(WaitMethod)
_METHODS_BY_NAME: Final = {method.value: method for method in WaitMethod}
_METHODS_WITHOUT_CHANNEL: Final = WaitMethod.QUEUE, WaitMethod.TRACKING, WaitMethod.POLLING
# PTTL returns these values for a key without an expiry, and for a missing key.
_PTTL_NO_EXPIRY: Final = -1
_PTTL_NO_KEY: Final = -2
_MS: Final = 1_000_000
_QUERY_INTERVAL_NS: Final = 1000 * _MS
# The TTL query interval for lock types whose key does not show whether the lock is free. Their waiters rely
# on periodic acquire attempts instead.
_SLOW_QUERY_INTERVAL_NS: Final = 30_000 * _MS
# A notification channel is checked again after the server has been silent for this long.
STALE_NS: Final = 5000 * _MS
# If a lock stays held, and its key changes less often than this, the changes are probably lease renewals.
_MIN_RENEWAL_INTERVAL_NS: Final = 100 * _MS


def exponential_backoff_ns(failures: int, request_ns: int = 0) -> int:
    """Return a random backoff of up to one second. The upper bound starts at twice ``request_ns`` and doubles
    with each consecutive failure.
    """
    return int(jitter(min(2 * max(_MS, request_ns) << min(failures, 10), _QUERY_INTERVAL_NS)))


@dataclass(slots=True)
class _NodeState:
    """The state of the key on one node, as far as the node has reported it."""

    next_query_ns: int = 0  # the time of the next query
    # The time at which the key expires or the node's reply becomes overdue.
    earliest_free_ns: int = NEVER
    changed_ns: int = 0  # when the node last reported a change
    has_changed: bool = False  # whether the key changed since the last attempt
    is_tracked: bool = False  # whether the node will report the next change
    lacks_wait_method: bool = False  # true if the node does not support the waiting method
    disconnects: int = 0  # consecutive connection losses


class KeyWatch:
    """Watches the key of a lock on all nodes, for one waiter.

    Attributes:
        method: the current method of waiting.
        listener: receives the events; None before the first wait and while polling.
    """

    def __init__(
        self, engine: Sender, queue: Queue, waiter: Waiter, waiting: str | None, may_join: bool
    ) -> None:
        """Create a watch. ``waiting`` is the only method that may be used, or None for any. ``may_join`` says
        whether the waiter may join the server's queue.
        """
        self._engine = engine
        self._queue = queue
        self._waiter = waiter
        self._spec = spec = waiter.spec
        self._forced_method = None if waiting is None else _METHODS_BY_NAME[waiting]
        self._preferred_methods: tuple[WaitMethod, ...] = (
            WAIT_METHODS if spec.channel else _METHODS_WITHOUT_CHANNEL
        )
        if spec.methods:
            self._preferred_methods = tuple(map(_METHODS_BY_NAME.__getitem__, spec.methods))
        self._may_join = may_join

        self.listener: Listener | None = None
        # The per-node state is created when tracking starts.
        self._node_states: Sequence[_NodeState] = ()
        self._may_have_missed_change = False  # whether the key may have changed while it was not tracked
        # True if the last attempt was refused although a node had reported a key change.
        self._was_refused_after_change = False
        # The time at which to retry the preferred waiting method after a fallback.
        self._retry_preferred_ns = NEVER
        self._use_method(self._forced_method or self._preferred_methods[0])

    def _use_method(self, method: WaitMethod, reason: str = "") -> None:
        """Switch to this method of waiting, or to tracking if the server's queue cannot be used."""
        queue = self._queue
        spec = self._spec
        if method is WaitMethod.QUEUE and not (self._may_join and spec.has_queue):
            method = WaitMethod.TRACKING
        elif method is WaitMethod.QUEUE and (cause := no_queue_reason(queue.engine, spec.key)):
            method = WaitMethod.TRACKING
            reason = f"there is no queue on the server: {cause}"
        self.method = method
        self._reason = reason
        # Polling is recorded immediately. The other methods are recorded when `listen` first uses them.
        if method is WaitMethod.POLLING:
            self._record_method()

    @property
    def lacks_queue(self) -> bool:
        """Whether the waiter tracks the key only because the server-side queue is unavailable."""
        return self.method is WaitMethod.TRACKING and bool(self._reason)

    def _record_method(self) -> None:
        """Record the waiting method, and the reason for it, on the queue.

        Raises:
            SetupError: the requested method is not available.
        """
        default_reason = "it was asked for" if self._forced_method else "the best that there is"
        # Show the method as "tracking" until other processes are known to be ahead in the server-side queue.
        method = WaitMethod.TRACKING if self.method is WaitMethod.QUEUE else self.method
        self._queue.method = Waiting(method, self._reason or default_reason)

        if self._forced_method and self._reason:
            key = self._spec.key
            node, _, cause = self._reason.partition(" does not")
            raise self._spec.errors.SetupError(
                f"cannot wait for {quoted(key)}: {self._reason}", key, {node: self._reason} if cause else {}
            )

    def fall_back(self, index: int, reason: str = "") -> None:
        """Fall back to the next best method of waiting, because a node does not support the current one."""
        self.close()
        if self.method is WaitMethod.QUEUE and reason:
            mark_queue_unsupported(self._queue.engine, index, reason)
            self._use_method(WaitMethod.QUEUE)
        else:
            reason = f"{self._engine.nodes[index].address} does not know or permit waiting by {self.method}"
            method = (
                WaitMethod.POLLING
                if self._forced_method
                else self._preferred_methods[self._preferred_methods.index(self.method) + 1]
            )
            self._use_method(method, reason)
        self._may_have_missed_change = True

    def retry_preferred_method(self, when_ns: int) -> None:
        """Schedule a return to the preferred waiting method, because the servers may support it by then. The
        switch happens at the first refused attempt from ``when_ns`` on.
        """
        self._retry_preferred_ns = when_ns

    def open(self, ticket: Ticket | None) -> Listener:
        """Return the listener, replacing it if the dispatcher changed, as after a fork or a slot
        migration.
        """
        dispatcher = dispatcher_for(self._engine, self.method)
        if dispatcher.has_silent_unused_channels():
            dispatcher.retire()
            dispatcher = dispatcher_for(self._engine, self.method)
        listener = self.listener
        name = b"" if ticket is None else ticket.value
        if listener is None or listener.dispatcher is not dispatcher or listener.ticket != name:
            if listener is not None:
                self.close()
            listener = self.listener = dispatcher.listener_type(dispatcher, self._waiter.wake_event, name)
            dispatcher.listeners[name or listener] = listener
            self._waiter.listener = weakref.ref(listener)
        return listener

    def close(self) -> None:
        """Stop listening. Idempotent."""
        if self.listener is not None:
            self.listener.close()
        self.listener = None
        self._node_states = ()

    # ---- estimating when the key is free ----

    def earliest_free_ns(self) -> int:
        """Return the earliest time at which the key may be free on a quorum of nodes."""
        if self._may_have_missed_change:
            return 0
        if not self._node_states:
            return NEVER

        times = sorted(
            [
                0 if node.has_changed else node.earliest_free_ns
                for node in self._node_states
                if not node.lacks_wait_method
            ]
        )
        # Nodes that do not support the waiting method report nothing, so assume that the key may be free
        # there.
        unsupported = len(self._node_states) - len(times)
        return times[max(self._spec.quorum - unsupported, 1) - 1]

    def note_refusal(self, now: int) -> None:
        """Record a failed attempt, so that the nodes that seemed to be free are asked again."""
        self._was_refused_after_change = self._may_have_missed_change = False
        for node in self._node_states:
            self._was_refused_after_change |= node.has_changed
            node.has_changed = False
            if not node.is_tracked or node.earliest_free_ns <= now:
                node.next_query_ns = 0
                node.earliest_free_ns = NEVER

        if now >= self._retry_preferred_ns and not self._forced_method:
            self._retry_preferred_ns = NEVER
            if self._reason:
                self.close()
                self._use_method(self._preferred_methods[0])

    def listen(self, ticket: Ticket | None, now: int, until_ns: int) -> Wait:
        """Send the TTL queries that are due, and return a step that waits for the nodes' events; see
        `handle_event`. A waiter that is queued behind other processes listens only to the node that stores
        the queue.
        """
        queue_node = None  # the only node to listen to, while other processes are ahead
        if ticket is not None and ticket.state is TicketState.BEHIND:
            queue_node = ticket.node
            listener = self.listener
            if listener is not None and now < listener.dispatcher.replied_ns[queue_node] + STALE_NS:
                return Wait(listener, until_ns)

        listener = self.open(ticket)
        due_nodes, until_ns = self._schedule_queries(queue_node, now, until_ns)
        if due_nodes:
            if queue_node is None:
                self._record_method()
            self._send_queries(listener, due_nodes)
        return Wait(listener, until_ns)

    def _schedule_queries(self, queue_node: int | None, now: int, until_ns: int) -> tuple[int, int]:
        """Schedule the next query of each node that is due now. If ``queue_node`` is given, skip all others.

        Return the bitmask of the due nodes, and the time of the next query or ``until_ns``, whichever is
        earlier.
        """
        relies_on_attempts = self._spec.retry_ns and queue_node is None
        interval_ns = _SLOW_QUERY_INTERVAL_NS if relies_on_attempts else _QUERY_INTERVAL_NS
        self._node_states = self._node_states or [_NodeState() for _ in self._engine.nodes]

        due_nodes = 0
        for index, node in enumerate(self._node_states):
            if node.lacks_wait_method or queue_node not in (None, index):
                continue
            if now >= node.next_query_ns:
                due_nodes |= 1 << index
                node.next_query_ns = now + interval_ns
                # If the node does not reply before the next query is due, assume that the key may be free.
                node.earliest_free_ns = min(node.earliest_free_ns, node.next_query_ns)
            until_ns = min(until_ns, node.next_query_ns)
        return due_nodes, until_ns

    def _send_queries(self, listener: Listener, nodes: int) -> None:
        """Ask the nodes in this bitmask for the key's TTL, and to report its next change."""
        spec = self._spec
        channel = spec.channel if self.method is WaitMethod.CHANNEL else b""
        if channel and not spec.is_channel_private:
            listener.dispatcher.note_shared_channel()
        listener.track(spec.key, nodes, spec.node_timeout_ns, channel)

    def handle_event(self, ticket: Ticket | None, event: int, index: int, value: int, now: int) -> None:
        """Update the state of a node from one event of the listener."""
        if not self._node_states:
            # No node is being tracked, so the event concerns the notification channel, which `listen`
            # rechecks.
            return

        node = self._node_states[index]
        if event == KEY_CHANGED:
            self._note_change(node, now)
        elif event == TTL_REPORTED:
            if not node.is_tracked and ticket is not None and ticket.state is TicketState.BEHIND:
                # Refresh the queue entry: the queue script may have treated this waiter as dead before it
                # subscribed.
                ticket.refresh_now()
            self._note_ttl(node, value, now)
        elif event == NODE_READY:
            node.is_tracked = False
            node.next_query_ns = 0
        elif not value:  # the connection was lost
            node.is_tracked = False
            node.disconnects += 1
            node.next_query_ns = node.earliest_free_ns = now + exponential_backoff_ns(node.disconnects)
        else:
            self._note_unsupported(ticket, index, value == CLOSED_IN_HANDSHAKE, now)

    def _note_change(self, node: _NodeState, now: int) -> None:
        """Record a change of the key. If the change looks like a renewal or this process's own hand-off,
        query the TTL instead of making an attempt, which could overtake other processes after the release.
        """
        # Only lock types whose key does not show whether the lock is free have a retry interval.
        key_shows_state = not self._spec.retry_ns
        is_renewal = self._was_refused_after_change and now > node.changed_ns + _MIN_RENEWAL_INTERVAL_NS
        if key_shows_state and (is_renewal or self._queue.is_held_in_process()):
            node.next_query_ns = 0
            if node.earliest_free_ns <= now:  # that report is older than the change
                node.earliest_free_ns = NEVER
        else:
            node.has_changed = True
        node.changed_ns = now
        node.is_tracked &= self.method is WaitMethod.CHANNEL

    def _note_ttl(self, node: _NodeState, value: int, now: int) -> None:
        """Record the TTL that a node has reported, in milliseconds. The node will report the next change of
        the key.
        """
        key_shows_state = not self._spec.retry_ns
        # A change may have been missed if the key was not tracked yet. With channels, that is possible even
        # after a TTL reply, because the reply may have been for another waiter and predate this subscription.
        may_have_missed = not node.is_tracked or (self.method is WaitMethod.CHANNEL and value == _PTTL_NO_KEY)
        node.has_changed |= may_have_missed and not key_shows_state

        never_expires = value == _PTTL_NO_EXPIRY or (value == _PTTL_NO_KEY and not key_shows_state)
        node.earliest_free_ns = NEVER if never_expires else now + (value + 1) * _MS
        node.is_tracked = True
        node.disconnects = 0

    def _note_unsupported(self, ticket: Ticket | None, index: int, has_disconnected: bool, now: int) -> None:
        """Record that a node does not support the method of waiting. Fall back to another method if the
        waiter depends on this node.
        """
        self._node_states[index].lacks_wait_method = True
        if has_disconnected:
            self.retry_preferred_method(now + _QUERY_INTERVAL_NS)

        if (ticket is not None and ticket.node == index) or all(
            node.lacks_wait_method for node in self._node_states
        ):
            reason = "" if has_disconnected else "it does not know or permit SUBSCRIBE with CLIENT TRACKING"
            self.fall_back(index, reason)
