"""The ZooKeeper session, shared by all of a process's locks on the same servers.

ZooKeeper removes the nodes of a session that it has not heard from within its timeout. A thread
sends heartbeats: while a lock is held they are writes, since only those extend the `Validity`.

These writes change nothing. They are sent ten times per session timeout, but at least once a second. While no
server answers, the session tries to reconnect about twice a second.
"""

from __future__ import annotations

import atexit
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final

from kazoo.exceptions import KazooException, NoNodeError
from kazoo.protocol.serialization import CheckVersion, Delete, GetChildren, GetData, Sync, Transaction
from kazoo.protocol.states import EventType, WatchedEvent

from redbolt._base import process
from redbolt._base.background import ForegroundThread
from redbolt._base.clock import NEVER, now_ns
from redbolt._base.log import ErrorGuard, warn_once
from redbolt._locks.sessions.backend import Unavailable
from redbolt._locks.sessions.workers import Workers, timeout_start_ns
from redbolt._locks.zookeeper.address import Settings
from redbolt._locks.zookeeper.connection import Connection
from redbolt.errors import NodesUnavailable, SetupError

__all__ = ["BACKOFF", "Session", "close_sessions", "session_for"]

BACKOFF: Final = 0.02
"""The delay before an unanswered request is retried, in seconds."""
_log = logging.getLogger("redbolt")
_GREENLET_WARNING: Final = (
    "under gevent and eventlet, the heartbeats to ZooKeeper are sent by a greenlet. A call that blocks all"
    " greenlets for the timeout of a lock, such as a query by psycopg2, ends all ZooKeeper locks of this"
    " process"
)
# The session lifetime that must remain when a lock is granted, as a fraction of the session timeout. It has
# to last until heartbeats extend it.
_MIN_VALIDITY_FRACTION: Final = 0.4
_MAX_HEARTBEAT_INTERVAL: Final = 1.0  # the maximum heartbeat interval, in seconds
# How long to keep checking whether an unanswered create request took effect after all. This is far longer
# than a leader waits before it drops an unresponsive follower.
_LATE_NODE_WINDOW_NS: Final = 600_000_000_000
_LATE_NODE_CHECK_INTERVAL_NS: Final = 2_000_000_000
_WORKER_POOL_SIZE: Final = 8  # the size of each worker thread pool; the threads' requests are pipelined
_MAX_CACHED_PARENT_NODES: Final = 64  # the number of recently used parent nodes that are kept for reuse
# The servers rarely delete a parent node this soon after it was used.
_MIN_PARENT_NODE_LIFETIME_NS: Final = 1_000_000_000


class Session(Connection):
    """A ZooKeeper session that sends heartbeats, maintains watches and removes abandoned nodes."""

    def __init__(self, hosts: str, timeout: float, credentials: str, settings: Settings) -> None:
        # Maps each holder's node to the callback for its deletion. Set this first, because the connection
        # reads it as soon as it starts.
        self._watched: dict[str, Callable[[], object]] = {}
        super().__init__(hosts, timeout, credentials, settings)
        if process.patched_by():
            warn_once(_GREENLET_WARNING)

        self.workers = Workers(_WORKER_POOL_SIZE)
        self._generation = process.generation
        self._watches_to_restore: deque[str] = deque()  # nodes whose watch has to be set again
        # The waiters' events, by the path that they watch.
        self._waiter_events: dict[str, set[threading.Event]] = {}
        # The abandoned nodes that still have to be removed, as (parent path, name prefix) pairs.
        self._abandoned_nodes: deque[tuple[str, str]] = deque()
        self._parent_last_used_ns: dict[str, int] = {}  # when each parent node was last used, oldest first
        # The time until which an unanswered create may still take effect, by parent path and name prefix.
        self._in_doubt_nodes: dict[str, dict[str, int]] = {}
        self._next_late_node_check_ns = 0
        self._closed = False
        self._work_event = threading.Event()
        self.thread = ForegroundThread(self._heartbeat_loop, f"redbolt zookeeper {hosts}")
        self.thread.start()

    @property
    def is_inherited(self) -> bool:
        """Whether the session was inherited from the parent process through a fork."""
        return self._generation != process.generation

    def valid_until_ns(self, session_id: int) -> int:
        """Return the earliest time at which a session's nodes can expire; 0 if the session has ended."""
        if self._closed or self._generation != process.generation or session_id != self.id:
            return 0
        return self._valid_until_ns

    # ---- requests ----

    def retry_until_reply[T](self, request: Callable[[int], T], timeout_ns: int = 0) -> T:
        """Retry ``request(until_ns)`` until it gets a reply, by default for up to the session timeout."""
        until_ns = timeout_start_ns(self.replied_ns) + (timeout_ns or self.timeout_ns)
        while True:
            try:
                return request(until_ns)
            except Unavailable:
                if not self.can_retry(until_ns):
                    raise
            time.sleep(BACKOFF)

    def can_retry(self, until_ns: int) -> bool:
        """Return whether an unanswered request can still be retried after `BACKOFF`."""
        return not self._closed and now_ns() + BACKOFF * 1e9 < until_ns

    def query[T](self, parent_path: str, request: Callable[[int], T]) -> T:
        """Retry a user's query about a lock, as `retry_until_reply` does. Raises `NodesUnavailable` on
        failure.
        """
        try:
            return self.retry_until_reply(request)
        except Unavailable as error:
            raise NodesUnavailable(f"cannot tell who holds {parent_path!r}: {error}") from error

    def children(self, parent_path: str, until_ns: int, *, sync: bool = True) -> list[str]:
        """Return a node's children. With ``sync``, the server first catches up with its leader."""
        requests = [Sync("/")] if sync else []
        try:
            return list(self.execute_all([*requests, GetChildren(parent_path, None)], until_ns)[-1])
        except NoNodeError:
            return []

    def _send_no_op_write(self, until_ns: int) -> None:
        """Send a no-op write. It needs no permission, because a quorum also commits a rejected write.

        ``sync`` is not sufficient, since a partitioned leader answers it without a quorum.
        """
        self.execute(Transaction([CheckVersion("/", -1)]), until_ns)

    def refresh(self, until_ns: int) -> None:
        """Make sure that the session will last long enough for a new holder. Send a heartbeat if needed.

        Raises:
            Unavailable: the session's validity is still too short.
        """
        needed_ns = now_ns() + int(_MIN_VALIDITY_FRACTION * self.timeout_ns)
        if self._valid_until_ns < needed_ns:
            self._send_no_op_write(until_ns)
        if self._valid_until_ns < needed_ns:
            raise Unavailable(f"the leader of {self.hosts} has not confirmed the session")

    # ---- the nodes of holders ----

    def _has_holders(self) -> bool:
        return bool(self._watched)

    def watch(self, path: str, on_gone: Callable[[], object], until_ns: int) -> Any:
        """Call ``on_gone()`` when this node is deleted. Return its stat; None if it is gone already."""
        self._watched[path] = on_gone
        try:
            return self._set_watch(path, until_ns)
        except BaseException:
            self._watched.pop(path, None)
            raise

    def track_node(self, path: str, on_gone: Callable[[], object]) -> None:
        """Register ``on_gone`` for a node without setting a watch, because its parent is already watched.

        Call `watch_again` when the parent's watch fires.
        """
        self._watched[path] = on_gone

    def watch_again(self, path: str) -> None:
        """Set a new watch on a node, if it is still held."""
        if path in self._watched:
            self._watches_to_restore.append(path)
            self._work_event.set()

    def forget(self, path: str) -> None:
        """Note that a node is no longer held."""
        self._watched.pop(path, None)

    def _set_watch(self, path: str, until_ns: int) -> Any:
        try:  # use GetData: unlike Exists, it leaves no watch on a missing node
            return self.execute(GetData(path, partial(self._on_event, path)), until_ns)[1]
        except NoNodeError:
            self._report_gone(path)
            return None

    def _on_event(self, path: str, event: WatchedEvent) -> None:
        if event.type == EventType.DELETED:
            self._report_gone(path)
        else:  # a data change or a lost connection also consumes the watch
            self.watch_again(path)

    def _report_gone(self, path: str) -> None:
        on_gone = self._watched.pop(path, None)
        if on_gone is not None:
            on_gone()

    # ---- waiters ----

    @contextmanager
    def wake_on_change(self, path: str, wake: threading.Event) -> Iterator[Callable[[WatchedEvent], None]]:
        """Yield a watcher that sets ``wake`` when ``path`` changes.

        All waiters share one watcher function, since kazoo cannot remove watchers.
        """
        with self._mutex:
            self._waiter_events.setdefault(path, set()).add(wake)
        try:
            yield self._wake
        finally:
            with self._mutex:
                self._waiter_events[path].discard(wake)
                if not self._waiter_events[path]:
                    del self._waiter_events[path]

    def _wake(self, event: WatchedEvent) -> None:
        with self._mutex:
            # An event without a path means that the connection was lost, so wake all waiters.
            for path in [event.path] if event.path else self._waiter_events:
                for wake in self._waiter_events.get(path, ()):
                    if not wake.is_set():
                        wake.set()

    # ---- the heartbeat thread ----

    def _heartbeat_loop(self) -> None:
        self._connected.wait(0.2)  # wait for the negotiated session timeout
        due_ns = now_ns() + self._heartbeat_interval_ns()
        error_guard = ErrorGuard(f"the session with {self.hosts}")
        while True:
            self._work_event.wait((due_ns - now_ns()) / 1e9)
            self._work_event.clear()
            if self.is_inherited:
                return
            if self._closed:
                break
            with error_guard:
                due_ns = self._run_maintenance(due_ns, error_guard)

        self._client.stop()
        self._client.close()

    def _run_maintenance(self, due_ns: int, error_guard: ErrorGuard) -> int:
        """Restore watches, send any due heartbeat and clean up. Return when the next heartbeat is due."""
        try:
            # Restore watches first. A heartbeat must not extend a lock whose node may have been deleted
            # unnoticed.
            self._restore_watches()
            if now_ns() >= due_ns:
                self._send_heartbeat()
                due_ns = now_ns() + self._heartbeat_interval_ns()
            self._remove_abandoned_nodes(due_ns)
            self._remove_late_nodes(due_ns)
        except Exception as error:
            if isinstance(error, (Unavailable, KazooException, SetupError)):
                _log.debug("zookeeper: %s", error)
            else:
                error_guard.log(error)
            self._work_event.wait(BACKOFF if isinstance(error, Unavailable) else _MAX_HEARTBEAT_INTERVAL)
            self._restart_if_stopped()
            return now_ns()
        return due_ns

    def _heartbeat_interval_ns(self) -> int:
        return min(self.timeout_ns // 10, int(_MAX_HEARTBEAT_INTERVAL * 1e9))

    def _restore_watches(self) -> None:
        for _ in range(len(self._watches_to_restore)):
            path = self._watches_to_restore[0]
            try:
                if path in self._watched:
                    self._set_watch(path, now_ns() + self.timeout_ns)
            except SetupError:  # the node's ACL was changed, so its deletion would go unnoticed
                self._report_gone(path)
            self._watches_to_restore.popleft()

    def _send_heartbeat(self) -> None:
        until_ns = now_ns() + self.timeout_ns
        if self._watched:
            self._send_no_op_write(until_ns)
        else:  # sync needs no permission, and is not written to the transaction log
            self.execute(Sync("/"), until_ns)

    def remove_later(self, parent_path: str, node_prefix: str) -> None:
        """Remove the node whose name starts with ``node_prefix`` once the servers answer. It may not exist
        yet.
        """
        self._abandoned_nodes.append((parent_path, node_prefix))
        self._work_event.set()

    def expect_late_node(self, parent_path: str, node_prefix: str) -> None:
        """Keep checking for a node whose name starts with ``node_prefix``, and remove it if it appears.

        A follower may forward a create request much later.
        """
        with self._mutex:
            self._in_doubt_nodes.setdefault(parent_path, {})[node_prefix] = now_ns() + _LATE_NODE_WINDOW_NS

    def _remove_late_nodes(self, until_ns: int) -> None:
        """Check the parent nodes round-robin for children created late, until the next heartbeat is due."""
        if now_ns() < self._next_late_node_check_ns:
            return
        self._next_late_node_check_ns = now_ns() + _LATE_NODE_CHECK_INTERVAL_NS

        for parent_path in list(self._in_doubt_nodes):
            with self._mutex:
                deadlines = {
                    node_prefix: end
                    for node_prefix, end in self._in_doubt_nodes.pop(parent_path).items()
                    if end > now_ns()
                }
                if deadlines:
                    self._in_doubt_nodes[parent_path] = deadlines
                prefixes = tuple(deadlines)
            with suppress(SetupError):
                self.remove(parent_path, prefixes, now_ns() + self.timeout_ns)
            if now_ns() >= until_ns:
                return

    def _remove_abandoned_nodes(self, until_ns: int) -> None:
        while self._abandoned_nodes and now_ns() < until_ns:
            with suppress(SetupError):
                self.remove(*self._abandoned_nodes[0], now_ns() + self.timeout_ns)
            self._abandoned_nodes.popleft()

    def remove(self, parent_path: str, node_prefix: str | tuple[str, ...], until_ns: int) -> None:
        """Remove the node whose name starts with ``node_prefix``, if there is one."""
        for child in self.children(parent_path, until_ns):
            if child.startswith(node_prefix):
                with suppress(NoNodeError):
                    self.execute(Delete(f"{parent_path}/{child}", -1), until_ns)

    def may_have_been_deleted(self, parent_path: str) -> bool:
        """Return whether a parent node has been idle long enough that the servers may have deleted it.

        The servers delete empty parent nodes once a minute.
        """
        return (
            not self.is_legacy
            and now_ns() > self._parent_last_used_ns.get(parent_path, NEVER) + _MIN_PARENT_NODE_LIFETIME_NS
        )

    def record_parent_node_use(self, parent_path: str) -> None:
        """Record a parent node's use. Over the limit, delete the least recently used one if it is empty.

        The servers also delete empty parent nodes, but by default only 10,000 a minute.
        """
        with self._mutex:
            self._parent_last_used_ns.pop(parent_path, None)
            self._parent_last_used_ns[parent_path] = now_ns()
            if len(self._parent_last_used_ns) <= _MAX_CACHED_PARENT_NODES:
                return
            oldest = next(iter(self._parent_last_used_ns))
            del self._parent_last_used_ns[oldest]
        self.send_nowait(Delete(oldest, -1))

    def close(self) -> None:
        """Tell the heartbeat thread to close the session, which releases its locks."""
        self._closed = True
        self._work_event.set()


_sessions: dict[object, Session] = {}
_lock = threading.Lock()


def session_for(hosts: str, timeout: float, credentials: str = "", settings: Settings = ()) -> Session:
    """Return this process's session for these servers and settings, creating it if necessary."""
    process.check_process()
    arguments = hosts, timeout, credentials, settings
    key = arguments, process.thread_kind  # a thread from before monkey patching cannot wake a greenlet
    with _lock:
        return _sessions.get(key) or _sessions.setdefault(key, Session(*arguments))


def close_sessions() -> None:
    """End all sessions of this process."""
    _close_within(10.0)


def _close_within(seconds: float) -> None:
    with _lock:
        sessions = list(_sessions.values())
        _sessions.clear()
    for session in sessions:
        session.close()
    until = time.monotonic() + seconds
    for session in sessions:
        session.thread.join(until - time.monotonic())


def _new_lock() -> None:
    global _lock
    _lock = threading.Lock()


process.on_fork(_new_lock)
process.on_fork(_sessions.clear)  # they belong to the parent
process.on_patch(_new_lock)  # a greenlet that waits for an unpatched lock blocks the greenlet that holds it
atexit.register(_close_within, 1.0)
