"""A connection set for a waiter: acquire attempts, TTL queries that start tracking, and notifications.

Only the thread that uses it reads its connections, as in a request. After an interrupt, the agent cleans up
these connections, and the key tracker continues with another connection set.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Final

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._engine import KEY_CHANGED, MAX_KEY, TRACKING_LOST, AttemptArguments, Event, Votes
from redbolt._engine.settings import AttemptSettings
from redbolt._pure.connection_set import ConnectionSet
from redbolt._pure.request import Request, TtlQuery, key_id_of
from redbolt._pure.resp import PREPARED
from redbolt._redis.commands import TTL

if TYPE_CHECKING:
    from redbolt._pure.engine import Engine
    from redbolt._pure.pool import Pool

__all__ = ["KeyTracker"]

_STALE_NS = 2_000_000  # connections that were not read for longer are read before they are used
_LIMIT_NS = 1_000_000_000  # timeout for unfinished work when it is closed, if no call has given one
_LONGEST_MS = 1 << 30
_SLICE_MS = 50  # the main thread checks for signals this often: a signal just before a poll does not end it
_MS: Final = 1_000_000


class KeyTracker:
    """See `redbolt._engine.KeyTracker`."""

    __slots__ = (
        "_closed",
        "_conn_set",
        "_engine",
        "_generation",
        "_interrupted",
        "_limit_ns",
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
        self._limit_ns = _LIMIT_NS
        self._woken = False
        self._closed = False
        self._interrupted = False  # the loss of tracking is not reported yet
        self._placeholder = self._new_placeholder()

    def _new_placeholder(self) -> Request:
        """Return the request that owns the connection set between attempts."""
        return Request(PREPARED[TTL.index], (b"",), _LIMIT_NS, 0, len(self._pool.nodes))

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

    # ---- for the waiter ----

    def attempt(
        self,
        votes: Votes,
        key: bytes,
        token: bytes | None,
        settings: AttemptSettings,
        extra: tuple[bytes, ...] = (),
        nodes: int = -1,
    ) -> bool:
        """Try once to acquire a lock, and have the nodes report the key's next change."""
        self._check_usable()
        return self._engine.attempt(votes, key, token, settings, extra, nodes, tracker=self)

    def track(self, key: bytes, nodes: int, node_timeout_ns: int, channel: bytes = b"") -> None:
        """Have nodes report a key's next change."""
        self._check_usable()
        for word in (key, channel):
            if len(word) > MAX_KEY:
                raise ValueError(f"a key or channel has at most {MAX_KEY} bytes, not {len(word)}")
        try:
            conn_set = self._use()
            now = now_ns()
            if now - conn_set.used_ns > _STALE_NS:
                self._engine.catch_up(conn_set, now)
                now = now_ns()
            self._limit_ns = node_timeout_ns
            node_timeout_ns = self._engine.timeout_for(conn_set, node_timeout_ns, now)
            ttl_query = TtlQuery(key, node_timeout_ns, conn_set.events)
            ttl_query.due_ns = now + node_timeout_ns
            for node in self._pool.nodes:
                if nodes >> node.index & 1:
                    self._engine.track_on(conn_set, node, ttl_query, channel, self._placeholder, now)
            conn_set.used_ns = now
        except BaseException:
            self.give_up()
            raise

    def wait(self, until_ns: int, attempt: AttemptArguments | None = None) -> list[Event]:
        """Return the reported events as soon as there are any; none at ``until_ns``, or after a `wake`.

        If ``attempt`` is given, it is made as soon as its key has changed.
        """
        events = self._wait(until_ns)
        if attempt is not None and any(self._is_about(event, attempt) for event in events):
            if len(self._pool.nodes) == 1:
                self.attempt(*attempt)
                events += self._loss_events()
            else:
                self._engine.attempt(*attempt)
        return events

    def _is_about(self, event: Event, attempt: AttemptArguments) -> bool:
        what, index, key_id, _ = event
        return what == KEY_CHANGED and bool(attempt[-1] >> index & 1) and key_id in (0, key_id_of(attempt[1]))

    def _loss_events(self) -> list[Event]:
        """Return the events that arrived during the attempt."""
        conn_set = self._conn_set
        events = [] if conn_set is None or conn_set.events is None else list(conn_set.events)
        if conn_set is not None and conn_set.events:
            conn_set.events.clear()
        return events

    def _wait(self, until_ns: int) -> list[Event]:
        self._check_usable()
        try:
            conn_set = self._use()
            reader = conn_set.listen_for_wake()
            self._await(conn_set, reader, until_ns)
            conn_set.stop_listening()
            conn_set.used_ns = now_ns()
            self._woken = False
            events = [] if conn_set.events is None else list(conn_set.events)
            if conn_set.events:
                conn_set.events.clear()
            return events
        except BaseException:
            self.give_up()
            raise

    def close(self) -> None:
        """Close the key tracker, and return its connection set to the pool."""
        self._closed = True
        conn_set = self._conn_set
        if conn_set is None or self._generation != process.generation:
            return
        try:
            if conn_set.owner is self._placeholder:  # else an attempt is running, which does this at its end
                self._pool.put_back_tracker(conn_set, now_ns(), self._limit_ns)
                self._conn_set = None
        except BaseException:
            self.give_up()
            raise

    def __del__(self) -> None:
        if getattr(self, "_conn_set", None) is not None and self._generation == process.generation:
            self._pool.maintenance.interrupted.append(self._placeholder)
            self._pool.wake()

    # ---- for the engine ----

    def lend(self, request: Request, fresh: bool) -> ConnectionSet:
        """Let an attempt use the connection set."""
        conn_set = self._use()
        request.ttl_query = TtlQuery(request.key, request.node_timeout_ns, conn_set.events)
        self._pool.use_tracker(conn_set, request, fresh)
        return conn_set

    def take_back(self, conn_set: ConnectionSet, now: int, node_timeout_ns: int) -> None:
        """End the attempt's use of the connection set."""
        self._limit_ns = node_timeout_ns
        conn_set.unfinished = conn_set.is_unfinished()
        conn_set.used_ns = self._pool.used_ns = now
        conn_set.owner = self._placeholder
        if self._closed:  # a signal handler has closed it
            self.close()

    def give_up(self) -> None:
        """After an interrupt, leave the connection set to the agent. The next use takes another one."""
        if self._generation != process.generation:
            return  # the connection set belongs to the parent process
        while True:
            try:
                self._conn_set = None
                self._interrupted = True
                self._pool.leave_to_agent(self._placeholder)
                self._placeholder = self._new_placeholder()
                return
            except BaseException:  # a second interrupt; the first one is already being raised
                continue

    # ---- internal ----

    def _check_usable(self) -> None:
        if self._generation != process.generation:
            raise RuntimeError("the key tracker belongs to the parent of this process")
        if self._closed:
            raise RuntimeError("the key tracker is closed")

    def _use(self) -> ConnectionSet:
        """Return the connection set. The first use takes it from the pool."""
        conn_set = self._conn_set
        if conn_set is None:
            conn_set = self._conn_set = self._pool.take(self.tracking, self._placeholder)
            if self._interrupted:
                for node in self._pool.nodes:
                    conn_set.notify(TRACKING_LOST, node.index)
                self._interrupted = False
        return conn_set

    def _await(self, conn_set: ConnectionSet, reader: int, until_ns: int) -> None:
        """Wait until there is an event, a `wake`, or ``until_ns``."""
        engine, placeholder = self._engine, self._placeholder
        slice_ms = _SLICE_MS if threading.current_thread() is threading.main_thread() else _LONGEST_MS
        while True:
            now = now_ns()
            due_ns = min(until_ns, engine.go_on(conn_set, placeholder, now))
            if conn_set.events or self._woken or conn_set.owner is not placeholder:
                return
            left_ms = max(0, min(-((now - due_ns) // _MS), slice_ms))
            happened = conn_set.poll.poll(None if left_ms == _LONGEST_MS else left_ms)
            if self._generation != process.generation:
                raise RuntimeError("the process was forked by a signal handler in the middle of a wait")
            for fd, events in happened:
                conn = conn_set.by_fd.get(fd)
                if fd == reader:
                    conn_set.drain()
                elif conn is not None:
                    engine.on_events(conn_set, conn, placeholder, events)
            if now >= until_ns:
                return
