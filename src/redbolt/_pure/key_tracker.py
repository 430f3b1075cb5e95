"""A connection set for the threads that wait: TTL queries that start tracking, and notifications.

Only the thread that uses it reads its connections, as in a request. The agent retires them when the key
tracker is closed, and after an interrupt; then the key tracker continues with another connection set.
"""

from __future__ import annotations

import select
import threading
from typing import TYPE_CHECKING, Final

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._engine import TRACKING_LOST, Event
from redbolt._pure.connection import READY
from redbolt._pure.connection_set import ConnectionSet
from redbolt._pure.request import Placeholder, check_names

if TYPE_CHECKING:
    from redbolt._pure.engine import Engine
    from redbolt._pure.pool import Pool

__all__ = ["KeyTracker"]

_STALE_NS = 2_000_000  # connections that were not read for longer are read before they are used
_LONGEST_MS = 1 << 30
_SLICE_MS = 50  # the main thread checks for signals this often: a signal just before a poll does not end it
_MS: Final = 1_000_000
_POLLIN: Final = select.POLLIN


class KeyTracker:
    """See `redbolt._engine.KeyTracker`."""

    __slots__ = (
        "_busy",
        "_closed",
        "_conn_set",
        "_engine",
        "_generation",
        "_interrupted",
        "_placeholder",
        "_pool",
        "_woken",
        "tracking",
    )  # fmt: skip

    def __init__(self, engine: Engine, pool: Pool, tracking: bool) -> None:
        self.tracking = tracking
        self._engine = engine
        self._pool = pool
        self._generation = process.generation
        self._conn_set: ConnectionSet | None = None
        self._busy = False  # a call of `track` or `wait` is under way
        self._woken = False
        self._closed = False
        self._interrupted = False  # the loss of tracking is not reported yet
        self._placeholder = Placeholder(len(pool.nodes))

    # ---- for any thread ----

    def wake(self) -> None:
        """End the current wait, or else the next one."""
        self._woken = True
        conn_set = self._conn_set
        if conn_set is None or self._generation != process.generation:
            return
        try:
            conn_set.wake_tracker()
        except BaseException:
            self._pool.unlock()
            raise

    def close(self) -> None:
        """Leave the connections to the agent, or have the call that runs do so. It takes no lock of the pool,
        since a finalizer may call it anywhere.
        """
        self._closed = True
        if self._busy:
            self.wake()
        elif self._conn_set is not None and self._generation == process.generation:
            self._pool.maintenance.interrupted.append(self._placeholder)
            self._pool.wake()
            self._conn_set = None

    def __del__(self) -> None:
        if getattr(self, "_conn_set", None) is not None:
            self.close()

    # ---- for one thread at a time ----

    def track(self, key: bytes, nodes: int, node_timeout_ns: int, channel: bytes = b"") -> None:
        """Have nodes report a key's next change."""
        self._check_usable()
        check_names(key, channel)
        try:
            conn_set = self._use(reads=True)
            self._engine.track(conn_set, self._placeholder, key, nodes, node_timeout_ns, channel)
            self._busy = False
            if self._closed:
                self.close()
        except BaseException:
            self._give_up()
            raise

    def wait(self, until_ns: int) -> list[Event]:
        """Return the reported events as soon as there are any; none at ``until_ns``, or after a `wake`."""
        self._check_usable()
        try:
            conn_set = self._use(reads=False)
            self._await(conn_set, until_ns)
            conn_set.used_ns = now_ns()
            events = list(conn_set.events)
            conn_set.events.clear()
            self._woken = self._busy = False
            if self._closed:
                self.close()
            return events
        except BaseException:
            self._give_up()
            raise

    # ---- internal ----

    def _check_usable(self) -> None:
        if self._generation != process.generation:
            raise RuntimeError("the key tracker belongs to the parent of this process")
        if self._closed:
            raise RuntimeError("the key tracker is closed")

    def _use(self, reads: bool) -> ConnectionSet:
        """Begin a call, and return the connection set. With ``reads``, read it if that was not just done."""
        self._busy = True
        if self._closed:  # by another thread, which may have missed this call
            raise RuntimeError("the key tracker is closed")
        pool, conn_set = self._pool, self._conn_set
        now = pool.used_ns = now_ns()
        if conn_set is None:
            conn_set = self._conn_set = pool.add_set(self._placeholder, self.tracking, self._interrupted)
            self._interrupted = False
        elif now - conn_set.used_ns > _STALE_NS:
            pool.drop_stolen(conn_set)
            self._drop_unfinished(conn_set, now)
            if reads:
                self._engine.catch_up(conn_set, now)
        conn_set.used_ns = now
        return conn_set

    def _drop_unfinished(self, conn_set: ConnectionSet, now: int) -> None:
        """Give up the connections that nobody went on opening in their time. Their nodes are not to blame."""
        for conn in list(conn_set.conns):
            if conn is not None and conn.state < READY and now - conn_set.used_ns > conn.node_timeout_ns:
                with self._pool.lock:
                    self._pool.retire(conn, now)
                conn_set.notify(TRACKING_LOST, conn.node.index)

    def _await(self, conn_set: ConnectionSet, until_ns: int) -> None:
        """Wait until there is an event, a `wake`, or ``until_ns``."""
        engine, placeholder = self._engine, self._placeholder
        slice_ms = _SLICE_MS if threading.current_thread() is threading.main_thread() else _LONGEST_MS
        reader = conn_set.listen_for_wake()
        while True:
            now = now_ns()
            due_ns = min(until_ns, engine.go_on(conn_set, placeholder, now))
            if conn_set.events or self._woken:
                return
            left_ms = max(0, min(-((now - due_ns) // _MS), slice_ms))
            happened = conn_set.poll.poll(None if left_ms == _LONGEST_MS else left_ms)
            if self._generation != process.generation:
                raise RuntimeError("the process was forked by a signal handler in the middle of a wait")
            for fd, events in happened:
                conn = conn_set.by_fd.get(fd)
                if fd == reader:
                    conn_set.drain()
                elif conn is not None and conn.state == READY and events == _POLLIN:
                    conn.receive(None)
                    if conn.state != READY:
                        engine.follow_up(conn_set, conn, placeholder)
                elif conn is not None:
                    engine.on_events(conn_set, conn, placeholder, events)
            if conn_set.events or now >= until_ns:
                return

    def _give_up(self) -> None:
        """After an interrupt, leave the connection set to the agent. The next use creates another one."""
        if self._generation != process.generation:
            return  # the connection set belongs to the parent process
        while True:
            try:
                self._conn_set = None
                self._interrupted = True
                self._pool.leave_to_agent(self._placeholder)
                self._placeholder = Placeholder(len(self._pool.nodes))
                self._busy = False
                return
            except BaseException:  # a second interrupt; the first one is already being raised
                continue
