"""How waiters hear from the servers. All threads share one connection to each node for a way of waiting, and
so do the tasks of an event loop. So a thousand waiters need no more connections than one.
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
from redbolt._engine import Engine, Event, on_close, on_idle
from redbolt._engine.contract import MAILBOX, MESSAGE, NODE_READY, TRACKING_LOST, TTL_REPORTED
from redbolt._engine.drivers import WakeEvent
from redbolt._engine.thread_tracker import ThreadTracker

__all__ = ["Dispatcher", "Listener", "dispatcher_for"]

_MAX_CHANNELS: Final = 256  # a connection never unsubscribes, so it is replaced after so many
_NO_KEYS: Final[frozenset[int]] = frozenset()


class Listener:
    """One waiter's share of a dispatcher. It is a `WakeEvent` whose wait also ends with an event.

    Its owner first stores it and then adds it to `Dispatcher.listeners`, so that an interrupt cannot leak it.

    Attributes:
        asked: a bit for each node whose answer to `track` it awaits. Other answers do not concern it.
        has_channel: whether it has asked for a channel. An answer does not say whose query it belongs to, and
            only the one to its own query shows that it has subscribed. So it gets all later answers, too.
        events: those that the waiter has not taken yet.
        ticket: the word that its messages begin with; empty if it gets none.
    """

    def __init__(self, dispatcher: Dispatcher, wake_event: WakeEvent, ticket: bytes = b"") -> None:
        self.dispatcher = dispatcher
        self.wake_event = wake_event
        self.ticket = ticket
        self.events: list[Event] = []
        self.key_ids = _NO_KEYS
        self.asked = 0
        self.has_channel = False

    def track(self, key: bytes, nodes: int, node_timeout_ns: int, channel: bytes = b"") -> None:
        """As `LoopConnections.track`. From now on it gets the events of the key and of the channel."""
        dispatcher = self.dispatcher
        self.has_channel |= bool(channel)
        self.asked |= nodes
        with dispatcher.lock:
            for key_id in map(dispatcher.engine.key_id, filter(None, (key, channel))):
                self.key_ids |= {key_id}
                dispatcher.by_key.setdefault(key_id, {})[self] = None
        if channel:
            dispatcher.channels.add(channel)
        dispatcher.ask(key, nodes, node_timeout_ns, channel or dispatcher.mailbox)

    def wait(self, until_ns: int) -> Any:
        """Wait for an event, a `wake` or that time. A task has to await this."""
        return self.wake_event.wait(until_ns)

    def wake(self) -> None:
        """End the current wait, or else the next one."""
        self.wake_event.wake()

    def close(self) -> None:
        """Stop receiving events. May be called again."""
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
        if dispatcher.channels and (not dispatcher.listeners or len(dispatcher.channels) > _MAX_CHANNELS):
            dispatcher.retire()


class Dispatcher(ABC):
    """The shared connections for one method of waiting. Passes each of their events to the listeners that it
    concerns.

    Attributes:
        listeners: all of them, by their tickets if they have one.
        by_key: those that track a key, by its id.
        channels: those that waiters have subscribed to, except the mailbox.
        mailbox: the channel on which the queue on the server wakes these waiters; empty for other ways.
        replied_ns: for each node, when it has last answered on the connection that is in use; 0: it has not.
    """

    listener_type = Listener

    def __init__(self, engine: Engine, method: str, dispatchers: dict[str, Dispatcher]) -> None:
        self.engine, self._method, self._dispatchers = engine, method, dispatchers
        self.generation = process.generation
        self.lock = threading.RLock()
        self.listeners: dict[object, Listener] = {}
        self.by_key: dict[int, dict[Listener, None]] = {}
        self.channels: set[bytes] = set()
        self.mailbox = MAILBOX + fresh_token()[:20] if method == "queue" else b""
        self.replied_ns = [0] * len(engine.nodes)

    @abstractmethod
    def ask(self, key: bytes, nodes: int, node_timeout_ns: int, channel: bytes) -> None:
        """As `LoopConnections.track`."""

    def notify(self, *event: Any) -> None:
        """As `deliver`, with the fields of the event."""
        self.deliver(event)

    def deliver(self, event: Event) -> None:
        """Pass an event to the listeners that it concerns."""
        what, index, key_id, value = event
        if what == MESSAGE:
            self.replied_ns[index] = now_ns()
            addressee = self.listeners.get(value.partition(b" ")[0])
            if addressee is not None:
                addressee.events.append(event)
                addressee.wake_event.wake()
            return

        self.replied_ns[index] = 0 if what in (TRACKING_LOST, NODE_READY) else now_ns()
        concerned = list(self.by_key.get(key_id, ()) if key_id else self.listeners.values())
        for listener in concerned:
            if what == TTL_REPORTED:
                if not listener.asked >> index & 1:
                    continue
                if not listener.has_channel:
                    listener.asked &= ~(1 << index)
            listener.events.append(event)
            listener.wake_event.wake()

    def retire(self) -> None:
        """Have the listeners move to a new dispatcher."""
        if self._dispatchers.get(self._method) is self:
            self._dispatchers.pop(self._method, None)
        for index in range(len(self.replied_ns)):
            self.notify(TRACKING_LOST, index, 0, 0)
        for listener in list(self.listeners.values()):
            listener.wake()


class _ThreadListener(Listener):
    """One of the waiting threads reads the connections for all, so a single one is woken by its socket."""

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
            return True  # a signal handler has forked, and the tracker is the parent's
        finally:
            if dispatcher.reader.get(None) is self:
                dispatcher.reader.clear()
            dispatcher.sleepers.pop(self, None)
            if dispatcher.sleepers:
                dispatcher.pass_on()

    def close(self) -> None:
        dispatcher = self.dispatcher
        dispatcher.listeners.pop(self.ticket or self, None)
        if (
            self in dispatcher.sleepers or dispatcher.reader.get(None) is self
        ):  # an interrupt has hit the end of a wait
            self.wake_event.wake()
            self.wait(0)
        if self.key_ids:
            self._untrack()


class _ThreadDispatcher(Dispatcher):
    """A dispatcher for threads. Its connections are closed when nothing refers to it any more.

    Attributes:
        tracker: has the connections. Only the reader uses it.
        to_track: what the reader has to ask for.
        reader: the listener that reads, if there is one; ``setdefault`` elects one of several threads.
        sleepers: those that wait.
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

    def ask(self, key: bytes, nodes: int, node_timeout_ns: int, channel: bytes) -> None:
        self.to_track.append((key, nodes, node_timeout_ns, channel))
        if self.reader:
            self.tracker.wake()

    def pass_on(self) -> None:
        """If nobody reads, wake a thread that waits: it does from now on."""
        if not self.reader:
            with suppress(KeyError):
                self.sleepers.popitem()[0].wake_event.wake()


_dispatchers: dict[Engine, dict[str, Dispatcher]] = {}


def dispatcher_for(sender: Any, method: str) -> Dispatcher:
    """The dispatcher of an engine, or of an engine in an event loop. In a cluster it changes with the server.

    Args:
        sender: that engine.
        method: "queue", "tracking" or "channel".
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
