"""Receives key change notifications for threads. The waiting thread polls the connections, in place
of an event loop.
"""

from __future__ import annotations

import threading
import weakref
from bisect import insort
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Final

from redbolt._base import clock, greenlets, process
from redbolt._base.pipe import Pipe
from redbolt._base.system import select
from redbolt._redis.engine.contract import READABLE, TRACKING_LOST, WRITABLE, Engine, Event, LoopConnections
from redbolt._redis.protocol.timeouts import EncodedTimeout

__all__ = ["ThreadTracker"]

_MS: Final = 1_000_000
_ROUND_UP_NS: Final = _MS - 1
# Polls are limited to this time, because a signal that arrives just before a poll does not interrupt it.
_SIGNAL_CHECK_NS: Final = 50 * _MS
_PIPE_INDEX: Final = -1  # marks the wake-up pipe where a node index is expected


class ThreadTracker:
    """Drives tracking `LoopConnections` with a poll. Only one thread at a time may call `track` or `wait`,
    but it need not always be the same thread. Any thread may call `wake` and `close`. After `close`, and in a
    forked child, `track` and `wait` raise RuntimeError. After any other exception, the next call replaces the
    connections and reports TRACKING_LOST for every node.
    """

    _poll: greenlets.Poll
    _connections: LoopConnections

    def __init__(self, engine: Engine, tracking: bool = True) -> None:
        """The tracker connects on first use. With ``tracking=False``, it uses channels, not CLIENT
        TRACKING.
        """
        self._engine = engine
        self._tracking = tracking
        self._inbox: list[Event] = []  # the events that `wait` has not returned yet
        self._deadlines: list[int] = []  # the sorted deadlines for calling `run_timers`
        self._watched: dict[int, tuple[int, int]] = {}  # maps a descriptor to its node index and events
        self._pipe = Pipe()
        # This mutex prevents a thread from writing to the pipe while another thread closes it.
        self._pipe_lock = threading.RLock()
        self._busy = False  # a call of `track` or `wait` is under way
        self._is_usable = False  # the last `track` or `wait` call returned normally
        self._woken = self._closed = self._forked = self._flush_is_due = False
        _trackers.add(self)

    def track(self, key: bytes, nodes: int, node_timeout_ns: EncodedTimeout, channel: bytes = b"") -> None:
        """Like `LoopConnections.track`, but the query is sent immediately."""
        try:
            self._busy = True
            if self._closed or not self._is_usable:
                self._start()
            self._is_usable = False
            # Run overdue timers first; otherwise the new request would appear to be late too.
            if self._deadlines and self._deadlines[0] <= clock.now_ns():
                self._deadlines.clear()
                self._connections.run_timers()
            self._connections.track(key, nodes, node_timeout_ns, channel)
            self._flush()
            self._is_usable = True
        finally:
            self._busy = False
            if self._closed:
                self.close()

    def wait(self, until_ns: int) -> list[Event]:
        """Wait for events and return them in order. The list may be empty at ``until_ns`` or after `wake`."""
        try:
            self._busy = True
            if self._closed or not self._is_usable:
                self._start()
            self._is_usable = False
            connections = self._connections
            inbox = self._inbox

            is_over = False
            while not is_over:
                # This is `now_ns`, inlined to save a Python call.
                now = clock._gettime_ns(clock._CLOCK_ID) + clock._offset_ns
                end_ns = now + _SIGNAL_CHECK_NS
                end_ns = end_ns if end_ns < until_ns else until_ns
                if self._deadlines and self._deadlines[0] <= end_ns:
                    end_ns = self._run_due_timers(now, end_ns)
                left_ns = 0 if inbox or self._woken or end_ns < now else end_ns - now
                ready = self._poll.poll((left_ns + _ROUND_UP_NS) // _MS)
                if self._forked:
                    raise RuntimeError("the process was forked by a signal handler in the middle of a wait")
                for fd, events in ready:
                    index, wanted = self._watched.get(fd, (_PIPE_INDEX, 0))
                    if index == _PIPE_INDEX and wanted and self._pipe.is_intact():
                        self._pipe.drain()
                    elif index == _PIPE_INDEX:
                        self._open_pipe()
                    elif events & select.POLLOUT or wanted == WRITABLE:
                        connections.write(index)
                    else:
                        connections.read(index)
                if self._flush_is_due:
                    self._flush()
                is_over = bool(inbox) or self._woken or now >= until_ns

            # The poll missed the wake-up, so the application may have closed the pipe.
            if self._woken and not ready:
                self._open_pipe()
            found = inbox.copy()
            inbox.clear()
            self._woken = False
            self._is_usable = True
            return found
        finally:
            self._busy = False
            if self._closed:
                self.close()

    def wake(self) -> None:
        """Make the current `wait` call return immediately, or the next call if no thread is waiting."""
        self._woken = True
        self._interrupt_poll()

    def close(self) -> None:
        """Close the connections. If a `track` or `wait` call is in progress, wake it and let it close them.
        This method is idempotent and safe to call from a finalizer.
        """
        self._closed = True
        if self._busy:
            self.wake()
        elif not self._forked and not process.fork_is_pending():
            with self._pipe_lock:
                self._pipe.close()
                if hasattr(self, "_connections"):
                    self._connections.close()
                vars(self).pop("_connections", None)  # break the reference cycle
                vars(self).pop("_poll", None)  # under eventlet, the poll object holds a descriptor

    def __del__(self) -> None:
        if hasattr(self, "_pipe"):
            self._pipe.close()

    def _start(self) -> None:
        """Create the connections, for the first use or after an exception."""
        if self._forked:
            raise RuntimeError("the key tracker belongs to the parent process, so a child cannot use it")
        if self._closed:
            raise RuntimeError("the key tracker is closed")
        if hasattr(self, "_connections"):
            self._connections.close()
            self._inbox += [(TRACKING_LOST, index, 0, 0) for index in range(len(self._engine.nodes))]
        self._watched.clear()
        self._deadlines.clear()
        self._poll = greenlets.poll()
        self._open_pipe()
        adapter = SimpleNamespace(
            future=None,  # a key tracker sends no requests, so it needs no futures
            listen=self._listen,
            flush_soon=self._flush_soon,
            run_timers_by=partial(insort, self._deadlines),
            wake=self._run_timers_soon,
            notify=lambda *event: self._inbox.append(event),
            inbox=self._inbox,
        )
        self._connections = self._engine.loop_connections(adapter, self._tracking)

    def _run_due_timers(self, now: int, end_ns: int) -> int:
        """Run the timers that are due. Return the next timer's deadline, or ``end_ns`` if that is earlier."""
        if self._deadlines[0] <= now:
            self._deadlines.clear()
            self._connections.run_timers()
        return min((end_ns, *self._deadlines))

    def _open_pipe(self) -> None:
        """Register the wake-up pipe with the poll. Create the pipe if it is missing or was closed."""
        self._listen(_PIPE_INDEX, self._pipe.open(), READABLE)

    def _interrupt_poll(self) -> None:
        if self._busy and not self._forked:
            with self._pipe_lock:
                self._pipe.wake()

    def _flush(self) -> None:
        self._flush_is_due = False
        self._connections.flush()

    # ---- the adapter ----

    def _listen(self, index: int, fd: int, events: int) -> None:
        """Poll the descriptor for these events, replacing the node's previous descriptor."""
        for known, (node, _) in list(self._watched.items()):
            if node == index and (events or known == fd):
                del self._watched[known]
                with suppress(KeyError):
                    self._poll.unregister(known)
        if events:
            mask = (select.POLLIN if events & READABLE else 0) | (select.POLLOUT if events & WRITABLE else 0)
            self._poll.register(fd, mask)
            self._watched[fd] = index, events

    def _flush_soon(self) -> None:
        self._flush_is_due = True

    def _run_timers_soon(self) -> bool:
        self._deadlines.insert(0, 0)
        self._interrupt_poll()
        # Report that no loop is running, so that the thread that calls `close` closes the connections itself.
        return False


_trackers: weakref.WeakSet[ThreadTracker] = weakref.WeakSet()


def _after_fork() -> None:
    for tracker in list(_trackers):
        tracker._closed = tracker._forked = True
        tracker._pipe.close()


process.on_fork(_after_fork)
