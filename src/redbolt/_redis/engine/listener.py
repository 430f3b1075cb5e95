"""Delivers server notifications to waiters. All threads share one connection per node and waiting method, and
so do the tasks of an event loop. A thousand waiters therefore need no more connections than one waiter.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._base.tokens import fresh_token
from redbolt._redis.engine import Engine, Event, on_close, on_idle
from redbolt._redis.engine.contract import (
    KEY_CHANGED,
    MESSAGE,
    NODE_READY,
    NOTIFICATION_CHANNEL_PREFIX,
    TRACKING_LOST,
    TTL_REPORTED,
)
from redbolt._redis.engine.drivers import WakeEvent
from redbolt._redis.engine.thread_tracker import ThreadTracker
from redbolt._redis.protocol.timeouts import EncodedTimeout

__all__ = ["Dispatcher", "Listener", "dispatcher_for"]

_MAX_CHANNELS: Final = 256  # connections never unsubscribe, so they are replaced after this many channels
_MAX_SILENCE_NS: Final = 5_000_000_000
_NO_KEYS: Final[frozenset[int]] = frozenset()


class Listener:
    """One waiter's registration with a dispatcher. It is a `WakeEvent` that server events also wake.

    The owner stores the listener before adding it to `Dispatcher.listeners`, so an interrupt cannot leak it.

    Attributes:
        queried_nodes: bitmask of the nodes whose reply to `track` is awaited. Replies from other nodes are
            ignored.
        has_channel: whether the listener has subscribed to a channel. Only the reply to its own query
            confirms the subscription, but replies do not identify their query. Such a listener therefore
            receives all later replies too.
        events: the events that the waiter has not consumed yet.
        ticket: the first word of the messages addressed to this listener; empty if it receives none.
    """

    def __init__(self, dispatcher: Dispatcher, wake_event: WakeEvent, ticket: bytes = b"") -> None:
        self.dispatcher = dispatcher
        self.wake_event = wake_event
        self.ticket = ticket
        self.events: list[Event] = []
        self.key_ids = _NO_KEYS
        self.queried_nodes = 0
        self.has_channel = False

    def track(self, key: bytes, nodes: int, node_timeout_ns: EncodedTimeout, channel: bytes = b"") -> None:
        """Like `LoopConnections.track`. The listener then receives the events for the key and channel."""
        dispatcher = self.dispatcher
        self.has_channel |= bool(channel)
        self.queried_nodes |= nodes
        with dispatcher.lock:
            for key_id in map(dispatcher.engine.key_id, filter(None, (key, channel))):
                self.key_ids |= {key_id}
                dispatcher.by_key.setdefault(key_id, {})[self] = None
        if channel:
            dispatcher.channels.add(channel)
        dispatcher.track(key, nodes, node_timeout_ns, channel or dispatcher.notification_channel)

    def wait(self, until_ns: int) -> Any:
        """Wait for an event, a `wake` call or ``until_ns``. A task has to await the result."""
        return self.wake_event.wait(until_ns)

    def wake(self) -> None:
        """Wake the waiter. If it is not waiting, its next wait returns immediately."""
        self.wake_event.wake()

    def close(self) -> None:
        """Stop receiving events. Idempotent."""
        self.dispatcher.listeners.pop(self.ticket or self, None)
        if self.key_ids:
            self._untrack()

    def _untrack(self) -> None:
        dispatcher = self.dispatcher
        if dispatcher.generation != process.generation:
            return
        with dispatcher.lock:
            for key_id in self.key_ids:
                others = dispatcher.by_key.get(key_id, {})
                others.pop(self, None)
                if not others:
                    dispatcher.by_key.pop(key_id, None)
        would_pile_up_messages = dispatcher.has_shared_channel and not dispatcher.listeners
        if would_pile_up_messages or len(dispatcher.channels) > _MAX_CHANNELS:
            dispatcher.retire()


class Dispatcher(ABC):
    """The shared connections for one waiting method. Routes their events to the interested listeners.

    Attributes:
        listeners: all listeners, keyed by ticket if they have one.
        by_key: the listeners that track each key, by key id.
        channels: the channels that waiters have subscribed to, except ``notification_channel``.
        has_shared_channel: whether one of those channels still gets messages after its waiter has left.
        notification_channel: the notification channel for the server-side queue, or empty.
        has_had_channel: whether there was ever a notification channel.
        replied_ns: when each node last replied on its current connection, or 0 if it has not.
    """

    listener_type = Listener

    def __init__(self, engine: Engine, method: str, dispatchers: dict[str, Dispatcher]) -> None:
        self.engine = engine
        self._method = method
        self._dispatchers = dispatchers
        self.generation = process.generation
        self.lock = threading.RLock()
        self.listeners: dict[object, Listener] = {}
        self.by_key: dict[int, dict[Listener, None]] = {}
        self.channels: set[bytes] = set()
        self.has_shared_channel = False
        self.notification_channel = b""
        self.has_had_channel = False
        self._no_channel_until_ns = 0
        self.replied_ns = [0] * len(engine.nodes)
        self._notified_ns = now_ns()
        if method == "queue":
            self.subscribe()

    # ---- subscriptions ----

    def may_subscribe(self) -> bool:
        """Return whether the server may permit a notification channel: it has not refused one recently."""
        return now_ns() >= self._no_channel_until_ns

    def subscribe(self) -> None:
        """Subscribe to a notification channel with the next query, unless there is one already."""
        if self.notification_channel:
            return
        self.has_had_channel = True
        self.replied_ns = [0] * len(self.engine.nodes)  # only a later reply confirms the subscription
        self.notification_channel = NOTIFICATION_CHANNEL_PREFIX + fresh_token()[:20]

    def is_subscribed(self, node: int = 0) -> bool:
        """Return whether a node has confirmed the subscription on its current connection, after
        `subscribe`.
        """
        return self.replied_ns[node] != 0

    def note_channel_refusal(self, retry_ns: int) -> None:
        """Drop the notification channel that the server has refused. Permit a new one at ``retry_ns``."""
        self.notification_channel = b""
        self._no_channel_until_ns = retry_ns

    def note_shared_channel(self) -> None:
        """Record that a waiter's channel will still get messages after the waiter has left."""
        self.has_shared_channel = True

    def has_silent_notification_channel(self) -> bool:
        """Return whether the notification channel is in doubt, even if it has listeners."""
        return bool(self.notification_channel) and self._is_silent()

    def has_silent_unused_channels(self) -> bool:
        """Return whether the channels that earlier waiters have subscribed to are in doubt.

        Silence is normal during a long wait, so a dispatcher with listeners does not count. Its waiters would
        otherwise reconnect every five seconds.
        """
        return bool(self.channels) and not self.listeners and self._is_silent()

    def _is_silent(self) -> bool:
        """Return whether no notification has arrived for five seconds, so that a subscription is in doubt.

        A firewall may have dropped it, or it may be on a server that all other connections have left. Replies
        do not count: neither a server's idle timeout nor ``CLIENT KILL TYPE normal`` ends a subscription.
        """
        return now_ns() > self._notified_ns + _MAX_SILENCE_NS

    # ---- queries and events ----

    @abstractmethod
    def track(self, key: bytes, nodes: int, node_timeout_ns: EncodedTimeout, channel: bytes) -> None:
        """Ask the nodes for a key's TTL and to report its next change; see `LoopConnections.track`."""

    def notify(self, *event: Any) -> None:
        """Like `deliver`, but takes the event's fields as separate arguments."""
        self.deliver(event)

    def deliver(self, event: Event) -> None:
        """Pass an event to the listeners that it concerns."""
        event_type, index, key_id, value = event
        if event_type == MESSAGE:
            self.replied_ns[index] = self._notified_ns = now_ns()
            recipient = self.listeners.get(value.partition(b" ")[0])
            if recipient is not None:
                recipient.events.append(event)
                recipient.wake_event.wake()
            return

        self.replied_ns[index] = 0 if event_type in (TRACKING_LOST, NODE_READY) else now_ns()
        if event_type == KEY_CHANGED:
            self._notified_ns = self.replied_ns[index]
        recipients = list(self.by_key.get(key_id, ()) if key_id else self.listeners.values())
        for listener in recipients:
            if event_type == TTL_REPORTED:
                if not listener.queried_nodes >> index & 1:
                    continue
                if not listener.has_channel:
                    listener.queried_nodes &= ~(1 << index)
            listener.events.append(event)
            listener.wake_event.wake()

    def retire(self) -> None:
        """Unregister this dispatcher, and wake its listeners so that they switch to a new one."""
        if self._dispatchers.get(self._method) is self:
            self._dispatchers.pop(self._method, None)
        for index in range(len(self.replied_ns)):
            self.notify(TRACKING_LOST, index, 0, 0)
        for listener in list(self.listeners.values()):
            listener.wake()


class _ThreadListener(Listener):
    """A thread's listener. One waiting thread reads the connections on behalf of all of them, so a lone
    waiter is woken directly by its socket.
    """

    dispatcher: _ThreadDispatcher

    def wake(self) -> None:
        self.wake_event.wake()
        if self.dispatcher.reader.get(None) is self:
            self.dispatcher.tracker.wake()

    def wait(self, until_ns: int) -> bool:
        dispatcher = self.dispatcher
        try:
            dispatcher.sleepers[self] = None
            if dispatcher.reader.setdefault(None, self) is not self:
                return bool(self.wake_event.wait(until_ns))
            while not self.wake_event.wait(0):
                while dispatcher.to_track:
                    dispatcher.tracker.track(*dispatcher.to_track.popleft())
                for event in dispatcher.tracker.wait(until_ns):
                    dispatcher.deliver(event)
                if not self.events and now_ns() >= until_ns:
                    return False
            return True
        except RuntimeError:
            if dispatcher.generation == process.generation:
                raise
            # A signal handler forked during the wait, and the tracker belongs to the parent process.
            return True
        finally:
            if dispatcher.reader.get(None) is self:
                dispatcher.reader.clear()
            dispatcher.sleepers.pop(self, None)
            if dispatcher.sleepers:
                dispatcher.elect_reader()

    def close(self) -> None:
        dispatcher = self.dispatcher
        dispatcher.listeners.pop(self.ticket or self, None)
        # Finish the cleanup of a wait that was interrupted just as it ended.
        if self in dispatcher.sleepers or dispatcher.reader.get(None) is self:
            self.wake_event.wake()
            self.wait(0)
        if self.key_ids:
            self._untrack()


class _ThreadDispatcher(Dispatcher):
    """A dispatcher for threads. Its connections are closed when nothing refers to it any more.

    Attributes:
        tracker: owns the connections. Only the reader uses it.
        to_track: the tracking queries that the reader has yet to send.
        reader: the listener that reads, if there is one; ``setdefault`` elects one of several threads.
        sleepers: the listeners that are currently waiting.
    """

    listener_type = _ThreadListener

    def __init__(self, engine: Engine, method: str, dispatchers: dict[str, Dispatcher]) -> None:
        super().__init__(engine, method, dispatchers)
        self.to_track: deque[tuple[bytes, int, int, bytes]] = deque()
        self.reader: dict[None, Listener] = {}
        self.sleepers: dict[Listener, None] = {}
        self.tracker = ThreadTracker(engine, method != "channel")

    def __del__(self) -> None:
        if hasattr(self, "tracker"):
            self.tracker.close()

    def track(self, key: bytes, nodes: int, node_timeout_ns: EncodedTimeout, channel: bytes) -> None:
        self.to_track.append((key, nodes, node_timeout_ns, channel))
        if self.reader:
            self.tracker.wake()

    def elect_reader(self) -> None:
        """If there is no reader, wake a waiting thread to take over reading."""
        if not self.reader:
            with suppress(KeyError):
                self.sleepers.popitem()[0].wake_event.wake()


_dispatchers: dict[Engine, dict[str, Dispatcher]] = {}


def dispatcher_for(sender: Any, method: str) -> Dispatcher:
    """Return the dispatcher for an engine. In a cluster, it changes when the slot moves to another server.

    Args:
        sender: an engine or a loop engine.
        method: "queue", "tracking", "channel", or "compat" for the waiters of redis-py's lock.
    """
    if hasattr(sender, "dispatcher"):
        return sender.dispatcher(method)  # type: ignore[no-any-return]
    engine = sender if sender.slot is None else sender.inner
    dispatchers = _dispatchers.get(engine) or _dispatchers.setdefault(engine, {})
    return dispatchers.get(method) or dispatchers.setdefault(
        method, _ThreadDispatcher(engine, method, dispatchers)
    )


def _retire(is_surplus: Callable[[Engine], bool] = lambda engine: True) -> None:
    for engine in filter(is_surplus, list(_dispatchers)):
        for dispatcher in list(_dispatchers.pop(engine, {}).values()):
            dispatcher.retire()


on_close(_retire)
on_idle(_retire)
process.on_fork(_dispatchers.clear)
process.on_patch(_dispatchers.clear)
