"""The key trackers of waiting threads. A few threads have a tracker of their own; all others share one, which
a separate thread reads. So a thousand waiting threads need only a handful of connections.
"""

from __future__ import annotations

import logging
import threading
import weakref
from collections import deque
from functools import partial
from typing import Any, Final

from redbolt._base import process
from redbolt._base.clock import NEVER
from redbolt._engine import TRACKING_LOST, AttemptArguments, Engine, Event, KeyTracker, Votes, is_of_slot
from redbolt._engine.drivers import Tracker, WakeEvent
from redbolt._engine.settings import AttemptSettings

__all__ = ["MOST_OWN", "Listener", "Members", "tracker_for"]

MOST_OWN: Final = 4
"""How many waiters of one engine have a key tracker of their own."""

_log = logging.getLogger("redbolt")


class _Own:
    """A key tracker that belongs to one waiter. The number in use is counted by weak references."""

    __slots__ = ("__weakref__", "attempt", "close", "track", "wait", "wake")
    may_rest = True

    def __init__(self, tracker: KeyTracker) -> None:
        self.attempt = tracker.attempt
        self.track = tracker.track
        self.wait = tracker.wait
        self.wake = tracker.wake
        self.close = tracker.close


class Members:
    """Which listeners want the events of which key."""

    __slots__ = ("_by_mark",)

    def __init__(self) -> None:
        self._by_mark: dict[int, dict[Listener, None]] = {}

    def __bool__(self) -> bool:
        return bool(self._by_mark)

    def enter(self, key_id: int, member: Listener) -> None:
        """Pass the events of a key to a listener from now on."""
        self._by_mark.setdefault(key_id, {})[member] = None

    def exit(self, key_id: int, member: Listener) -> None:
        """Stop passing the events of a key to a listener."""
        members = self._by_mark.get(key_id, {})
        members.pop(member, None)
        if not members:
            self._by_mark.pop(key_id, None)

    def count(self, key_id: int) -> int:
        """The number of listeners for a key."""
        return len(self._by_mark.get(key_id, ()))

    def notify(self, event: Event) -> None:
        """Pass an event to the listeners of its key; an event without a key goes to all listeners."""
        key_id = event[2]
        if key_id:
            members = list(self._by_mark.get(key_id, ()))
        else:
            members = list({member for several in list(self._by_mark.values()) for member in list(several)})
        for member in members:
            member.notify(event)


class Listener:
    """One waiter's share of a key tracker that several waiters use. The board passes it its events."""

    __slots__ = ("__weakref__", "_board", "_events", "_marks", "_wake_event")

    def __init__(self, board: Any, wake_event: WakeEvent) -> None:
        self._board = board
        self._wake_event = wake_event
        self._events: deque[Event] = deque()
        self._marks: set[int] = set()

    def notify(self, event: Event) -> None:
        """Store an event and wake the waiter."""
        self._events.append(event)
        self._wake_event.wake()

    def wake(self) -> None:
        """End the current wait, or else the next one, at once."""
        self._wake_event.wake()

    def close(self) -> None:
        """Stop receiving events."""
        for key_id in self._marks:
            self._board.exit(key_id, self)
        self._marks.clear()

    def _expect(self, *names: bytes) -> None:
        """Receive the events of these keys and channels; empty names are ignored."""
        for name in names:
            if name and (key_id := self._board.engine.key_id(name)) not in self._marks:
                self._marks.add(key_id)
                self._board.enter(key_id, self)

    def _take(self) -> list[Event]:
        """Return the stored events and remove them."""
        events = []
        while self._events:
            events.append(self._events.popleft())
        return events


class _Shared(Listener):
    """For threads: attempts use ordinary connections, and the thread that reads the shared key tracker passes
    on events.
    """

    __slots__ = ()
    may_rest = False

    def attempt(
        self,
        votes: Votes,
        key: bytes,
        token: bytes | None,
        settings: AttemptSettings,
        extra: tuple[bytes, ...] = (),
        nodes: int = -1,
    ) -> bool:
        engine = self._board.engine
        if engine.attempt(votes, key, token, settings, extra, nodes):
            return True
        self.track(key, nodes, settings.node_timeout_ns)
        return False

    def track(self, key: bytes, nodes: int, node_timeout_ns: int, channel: bytes = b"") -> None:
        self._expect(key, channel)
        self._board.ask(key, nodes & (1 << len(self._board.engine.nodes)) - 1, node_timeout_ns, channel)

    def wait(self, until_ns: int, attempt: AttemptArguments | None = None) -> list[Event]:
        if not self._events:
            self._wake_event.wait(until_ns)
        return self._take()


class _Board:
    """All key trackers of one engine that use the same method."""

    def __init__(self, engine: Engine, tracking: bool) -> None:
        self._engine = weakref.ref(engine)
        self._tracking = tracking
        self.own: weakref.WeakSet[_Own] = weakref.WeakSet()
        self._members = Members()
        self._to_track: deque[tuple[bytes, int, int, bytes]] = deque()
        self._lock = threading.RLock()
        self._tracker: KeyTracker | None = None  # the thread's tracker, while the thread runs

    @property
    def engine(self) -> Engine:
        engine = self._engine()
        assert engine is not None  # every waiter refers to the engine
        return engine

    def tracker(self, wake_event: WakeEvent) -> Tracker:
        """A key tracker for the thread that waits at ``wake_event``."""
        if len(self.own) < MOST_OWN:
            own = _Own(self.engine.key_tracker(self._tracking))
            self.own.add(own)
            return own
        return _Shared(self, wake_event)

    def enter(self, key_id: int, member: _Shared) -> None:
        """Pass the events of a key to a listener from now on. Starts the thread if it does not run."""
        with self._lock:
            self._members.enter(key_id, member)
            if self._tracker is None:
                self._tracker = tracker = self.engine.key_tracker(self._tracking)
                thread = threading.Thread(
                    target=self._run, args=(tracker,), name="redbolt-watch", daemon=True
                )
                try:
                    thread.start()
                except BaseException:
                    self._tracker = None
                    raise

    def exit(self, key_id: int, member: _Shared) -> None:
        """Stop passing the events of a key to a listener. The thread ends after the last one."""
        with self._lock:
            self._members.exit(key_id, member)
            tracker = self._tracker
        if tracker is not None and not self._members:
            tracker.wake()

    def ask(self, key: bytes, nodes: int, node_timeout_ns: int, channel: bytes) -> None:
        """Have the thread query the TTL of a key on these nodes and track its changes."""
        self._to_track.append((key, nodes, node_timeout_ns, channel))
        tracker = self._tracker
        if tracker is not None:
            tracker.wake()

    def _run(self, tracker: KeyTracker) -> None:
        try:
            while True:
                with self._lock:
                    if not self._members or self._tracker is not tracker:
                        if self._tracker is tracker:
                            self._tracker = None
                            self._to_track.clear()
                        return
                while self._to_track:
                    tracker.track(*self._to_track.popleft())
                for event in tracker.wait(NEVER):
                    self._members.notify(event)
        except BaseException:
            _log.exception("the shared key tracker failed; its waiters fall back to polling")
            with self._lock:
                if self._tracker is tracker:
                    self._tracker = None
            for index in range(len(self.engine.nodes)):
                self._members.notify((TRACKING_LOST, index, 0, 1))
        finally:
            tracker.close()


_boards: weakref.WeakKeyDictionary[Engine, dict[bool, _Board]] = weakref.WeakKeyDictionary()


def tracker_for(engine: Engine, tracking: bool, wake_event: WakeEvent) -> Tracker:
    """A key tracker for the nodes of an engine.

    Args:
        engine: the engine.
        tracking: True for CLIENT TRACKING, False for pub/sub channels.
        wake_event: where the thread waits.
    """
    if is_of_slot(engine):
        from redbolt._engine.slot_tracker import SlotTracker  # here: few programs need it

        return SlotTracker(engine, partial(tracker_for, tracking=tracking, wake_event=wake_event))
    boards = _boards.setdefault(engine, {})
    board = boards.get(tracking) or boards.setdefault(tracking, _Board(engine, tracking))
    return board.tracker(wake_event)


def _after_fork() -> None:
    _boards.clear()


process.on_fork(_after_fork)
