"""The session with ZooKeeper that all locks of a process on the same servers share.

ZooKeeper removes the nodes of a session that it has not heard from within its timeout. A thread
sends heartbeats: while a lock is held they are writes, since only those extend the `Validity`.

These writes change nothing, and are sent ten times per timeout, but at least once a second. While no server
answers, the session tries to reconnect about twice a second.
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
from typing import Any, Final, TypeVar

from kazoo.exceptions import KazooException, NoNodeError
from kazoo.protocol.serialization import CheckVersion, Delete, GetChildren, GetData, Sync, Transaction
from kazoo.protocol.states import EventType, WatchedEvent

from redbolt._base import process
from redbolt._base.background import Foreground
from redbolt._base.clock import NEVER, now_ns
from redbolt._base.log import Survivor, warn_once
from redbolt._sessions.backend import Unavailable
from redbolt._sessions.workers import Workers, patient_from
from redbolt._zookeeper.address import Settings
from redbolt._zookeeper.connection import Connection
from redbolt.errors import NodesUnavailable, SetupError

__all__ = ["PAUSE", "Session", "close_sessions", "session_for"]

T = TypeVar("T")
PAUSE: Final = 0.02
"""Seconds until a request without an answer is sent again."""
_log = logging.getLogger("redbolt")
_UNDER_GREENLETS: Final = (
    "under gevent and eventlet, the heartbeats to ZooKeeper are sent by a greenlet. A call that blocks all"
    " greenlets for the timeout of a lock, such as a query by psycopg2, ends all ZooKeeper locks of this"
    " process"
)
_FRESH: Final = 0.4  # of the timeout: the validity that lasts until heartbeats extend it
_LONGEST_BEAT: Final = 1.0  # seconds
_DOUBT_NS: Final = 600_000_000_000  # far longer than a leader keeps a silent follower
_LOOK_NS: Final = 2_000_000_000
_WORKERS: Final = 8  # for each kind of call; their requests are pipelined
_KEPT: Final = 64  # folders that stay for their next use
_RECENT_NS: Final = 1_000_000_000  # the servers have seldom deleted a folder so soon after its use


class Session(Connection):
    """A session: its heartbeats, its watches, and the nodes that it still has to remove."""

    def __init__(self, hosts: str, timeout: float, login: str, settings: Settings) -> None:
        # Holders' nodes, and the callbacks for their deletion. The connection reads it from its start.
        self._watched: dict[str, Callable[[], object]] = {}
        super().__init__(hosts, timeout, login, settings)
        if process.patched_by():
            warn_once(_UNDER_GREENLETS)

        self.workers = Workers(_WORKERS)
        self._generation = process.generation
        self._lapsed: deque[str] = deque()  # those whose watch has to be set again
        self._waiting: dict[str, set[threading.Event]] = {}  # by the node that they wait for
        self._strays: deque[tuple[str, str]] = deque()  # folders, and marks of nodes that must not stay there
        self._folders: dict[str, int] = {}  # with the time of their last use, and in that order
        # By folder and mark: until when a node may still appear.
        self._doubted: dict[str, dict[str, int]] = {}
        self._next_look_ns = 0
        self._closed = False
        self._work = threading.Event()
        self.thread = Foreground(self._beat, f"redbolt zookeeper {hosts}")
        self.thread.start()

    @property
    def is_inherited(self) -> bool:
        """Whether it belongs to the parent of this process."""
        return self._generation != process.generation

    def valid_until_ns(self, session_id: int) -> int:
        """The earliest time at which the nodes of a session can expire; 0 if it has ended."""
        if self._closed or self._generation != process.generation or session_id != self.id:
            return 0
        return self._until_ns

    # ---- requests ----

    def persist(self, question: Callable[[int], T], limit_ns: int = 0) -> T:
        """Call ``question(until_ns)`` until it gets an answer; by default for as long as a session lasts."""
        until_ns = patient_from(self.replied_ns) + (limit_ns or self.timeout_ns)
        while True:
            try:
                return question(until_ns)
            except Unavailable:
                if not self.may_repeat(until_ns):
                    raise
            time.sleep(PAUSE)

    def may_repeat(self, until_ns: int) -> bool:
        """Whether a request without an answer can be sent again after a `PAUSE`."""
        return not self._closed and now_ns() + PAUSE * 1e9 < until_ns

    def answer(self, folder: str, question: Callable[[int], T]) -> T:
        """As `persist`, for a question about a folder that a user has asked."""
        try:
            return self.persist(question)
        except Unavailable as error:
            raise NodesUnavailable(f"cannot tell who holds {folder!r}: {error}") from error

    def children(self, folder: str, until_ns: int, *, sync: bool = True) -> list[str]:
        """The nodes in a folder. With ``sync``, the server first catches up with its leader."""
        requests = [Sync("/")] if sync else []
        try:
            return list(self.ask_all([*requests, GetChildren(folder, None)], until_ns)[-1])
        except NoNodeError:
            return []

    def _confirm(self, until_ns: int) -> None:
        """Send a write that changes nothing. It needs no right: a quorum commits its refusal, too.

        ``sync`` would not do, since a leader that is cut off answers it alone.
        """
        self.ask(Transaction([CheckVersion("/", -1)]), until_ns)

    def refresh(self, until_ns: int) -> None:
        """Make sure that the session has enough validity for a new holder.

        Raises:
            Unavailable: it does not have enough yet.
        """
        needed_ns = now_ns() + int(_FRESH * self.timeout_ns)
        if self._until_ns < needed_ns:
            self._confirm(until_ns)
        if self._until_ns < needed_ns:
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

    def keep(self, path: str, on_gone: Callable[[], object]) -> None:
        """As `watch`, for a node whose folder is watched. Call `watch_again` when that changes."""
        self._watched[path] = on_gone

    def watch_again(self, path: str) -> None:
        """Set a new watch on a node, if it is still held."""
        if path in self._watched:
            self._lapsed.append(path)
            self._work.set()

    def forget(self, path: str) -> None:
        """Note that a node is no longer held."""
        self._watched.pop(path, None)

    def _set_watch(self, path: str, until_ns: int) -> Any:
        try:  # unlike exists, get leaves no watch on a missing node
            return self.ask(GetData(path, partial(self._on_event, path)), until_ns)[1]
        except NoNodeError:
            self._report_gone(path)
            return None

    def _on_event(self, path: str, event: WatchedEvent) -> None:
        if event.type == EventType.DELETED:
            self._report_gone(path)
        else:  # a watch also ends with a change of the data, and with its connection
            self.watch_again(path)

    def _report_gone(self, path: str) -> None:
        on_gone = self._watched.pop(path, None)
        if on_gone is not None:
            on_gone()

    # ---- waiters ----

    @contextmanager
    def waking(self, path: str, wake: threading.Event) -> Iterator[Callable[[WatchedEvent], None]]:
        """Provide a watcher that sets an event. It is always the same, since kazoo cannot remove one."""
        with self._noting:
            self._waiting.setdefault(path, set()).add(wake)
        try:
            yield self._wake
        finally:
            with self._noting:
                self._waiting[path].discard(wake)
                if not self._waiting[path]:
                    del self._waiting[path]

    def _wake(self, event: WatchedEvent) -> None:
        with self._noting:
            for path in [event.path] if event.path else self._waiting:  # no path: the connection was lost
                for wake in self._waiting.get(path, ()):
                    if not wake.is_set():
                        wake.set()

    # ---- in the thread ----

    def _beat(self) -> None:
        self._connected.wait(0.2)  # to learn the timeout
        due_ns = now_ns() + self._interval_ns()
        survivor = Survivor(f"the session with {self.hosts}")
        while True:
            self._work.wait((due_ns - now_ns()) / 1e9)
            self._work.clear()
            if self.is_inherited:
                return
            if self._closed:
                break
            with survivor:
                due_ns = self._do_chores(due_ns, survivor)

        self._client.stop()
        self._client.close()

    def _do_chores(self, due_ns: int, survivor: Survivor) -> int:
        """Do what is to be done, and return when the next heartbeat is due."""
        try:
            self._restore_watches()  # first: a node that nobody watches must not gain validity
            if now_ns() >= due_ns:
                self._send_heartbeat()
                due_ns = now_ns() + self._interval_ns()
            self._clean_up(due_ns)
            self._look_for_late_nodes(due_ns)
        except Exception as error:
            if isinstance(error, (Unavailable, KazooException, SetupError)):
                _log.debug("zookeeper: %s", error)
            else:
                survivor.note(error)
            self._work.wait(PAUSE if isinstance(error, Unavailable) else _LONGEST_BEAT)
            self._restart_if_stopped()
            return now_ns()
        return due_ns

    def _interval_ns(self) -> int:
        return min(self.timeout_ns // 10, int(_LONGEST_BEAT * 1e9))

    def _restore_watches(self) -> None:
        for _ in range(len(self._lapsed)):
            path = self._lapsed[0]
            try:
                if path in self._watched:
                    self._set_watch(path, now_ns() + self.timeout_ns)
            except SetupError:  # its ACL was changed, so nobody would learn of its end
                self._report_gone(path)
            self._lapsed.popleft()

    def _send_heartbeat(self) -> None:
        until_ns = now_ns() + self.timeout_ns
        if self._watched:
            self._confirm(until_ns)
        else:  # sync needs no right, and is not written to the log
            self.ask(Sync("/"), until_ns)

    def remove_later(self, folder: str, mark: str) -> None:
        """Remove the node with this mark as soon as the servers answer. It may not exist yet."""
        self._strays.append((folder, mark))
        self._work.set()

    def expect_late_node(self, folder: str, mark: str) -> None:
        """Remove a node with this mark if it appears. A follower may pass on its creation much later."""
        with self._noting:
            self._doubted.setdefault(folder, {})[mark] = now_ns() + _DOUBT_NS

    def _look_for_late_nodes(self, until_ns: int) -> None:
        """Look into the folders in turn, until the next heartbeat."""
        if now_ns() < self._next_look_ns:
            return
        self._next_look_ns = now_ns() + _LOOK_NS

        for folder in list(self._doubted):
            with self._noting:
                marks = {mark: end for mark, end in self._doubted.pop(folder).items() if end > now_ns()}
                if marks:
                    self._doubted[folder] = marks
                doubted = tuple(marks)
            with suppress(SetupError):
                self.remove(folder, doubted, now_ns() + self.timeout_ns)
            if now_ns() >= until_ns:
                return

    def _clean_up(self, until_ns: int) -> None:
        while self._strays and now_ns() < until_ns:
            with suppress(SetupError):
                self.remove(*self._strays[0], now_ns() + self.timeout_ns)
            self._strays.popleft()

    def remove(self, folder: str, mark: str | tuple[str, ...], until_ns: int) -> None:
        """Remove the node that begins with this mark, if there is one."""
        for child in self.children(folder, until_ns):
            if child.startswith(mark):
                with suppress(NoNodeError):
                    self.ask(Delete(f"{folder}/{child}", -1), until_ns)

    def may_be_swept(self, folder: str) -> bool:
        """Whether a folder was last used a while ago. The servers delete the empty ones once a minute."""
        return not self.is_legacy and now_ns() > self._folders.get(folder, NEVER) + _RECENT_NS

    def used(self, folder: str) -> None:
        """Note the use of a folder, and delete an old one if it is empty. The servers do that, too, but by
        default only for 10,000 folders a minute.
        """
        with self._noting:
            self._folders.pop(folder, None)
            self._folders[folder] = now_ns()
            if len(self._folders) <= _KEPT:
                return
            oldest = next(iter(self._folders))
            del self._folders[oldest]
        self.tell(Delete(oldest, -1))

    def close(self) -> None:
        """Have the thread end the session, which frees its locks."""
        self._closed = True
        self._work.set()


_sessions: dict[tuple[str, float, str, Settings], Session] = {}
_lock = threading.Lock()


def session_for(hosts: str, timeout: float, login: str = "", settings: Settings = ()) -> Session:
    """The session of this process with these servers."""
    key = hosts, timeout, login, settings
    with _lock:
        return _sessions.get(key) or _sessions.setdefault(key, Session(*key))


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


def _forget() -> None:
    """In a forked child: the sessions are the parent's."""
    global _lock
    _lock = threading.Lock()
    _sessions.clear()


process.on_fork(_forget)
atexit.register(_close_within, 1.0)
