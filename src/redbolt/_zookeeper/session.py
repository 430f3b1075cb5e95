"""The session with ZooKeeper that all locks of a process on the same servers share.

ZooKeeper removes the nodes of a session that it has not heard of for the length of its timeout. A thread
sends heartbeats: while a lock is held they are writes, since only those extend the `Validity`.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from kazoo.client import KazooClient, KazooState
from kazoo.exceptions import (
    ConnectionClosedError,
    ConnectionLoss,
    InvalidACLError,
    KazooException,
    NoAuthError,
    NoNodeError,
    NotEmptyError,
    OperationTimeoutError,
    SessionExpiredError,
    SessionMovedError,
)
from kazoo.handlers.threading import KazooTimeoutError
from kazoo.protocol.states import EventType, WatchedEvent
from kazoo.security import make_digest_acl

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._zookeeper.validity import Validity
from redbolt.errors import SetupError

__all__ = ["Session", "Unavailable", "close_sessions", "session_for"]

_log = logging.getLogger("redbolt")
_WRITES: Final = frozenset({"create", "delete"})
_FRESH: Final = 0.4  # of the timeout: the validity that lasts until heartbeats extend it
_LONGEST_BEAT: Final = 1.0  # seconds
_KEPT: Final = 6  # timeouts for which a folder stays that nobody uses
_AWAY = (
    ConnectionClosedError, ConnectionLoss, KazooTimeoutError, OperationTimeoutError, SessionExpiredError,
    SessionMovedError,
)  # fmt: skip
_REFUSED = (NoAuthError, InvalidACLError)


class Unavailable(Exception):
    """The servers have not answered. The request may be executed all the same, also later."""


class Session:
    """A session, and what is known of its validity.

    Args:
        hosts: the servers.
        timeout: how long the servers wait for a sign of life, in seconds.
        login: ``user:password`` for servers that want one. Only this user can use the nodes that are created.

    Attributes:
        changed: notified when the state of the connection has changed.
    """

    def __init__(self, hosts: str, timeout: float, login: str = "") -> None:
        self.hosts, self.timeout = hosts, timeout
        self.changed = threading.Condition()
        self._generation = process.generation
        self._client = KazooClient(hosts, timeout, **_identity(login))
        self._timeout_ns = int(timeout * 1e9)
        self._until_ns = 0
        self._validity: Validity | None = None  # of the current connection
        self._noting = threading.Lock()
        self._watched: dict[str, Callable[[], object]] = {}  # holders' nodes, and whom to tell of their end
        self._lapsed: deque[str] = deque()  # those whose watch has to be set again
        self._strays: deque[tuple[str, str]] = deque()  # folders, and marks of nodes that must not stay there
        self._folders: dict[str, int] = {}  # when they were used last
        self._over = threading.Event()
        self._client.add_listener(self._on_state)
        self._learn_timeout()
        self._client.start_async()
        threading.Thread(target=self._beat, name=f"redbolt zookeeper {hosts}", daemon=True).start()

    def _learn_timeout(self) -> None:
        """The servers may grant a shorter timeout than was asked for; kazoo does not tell that."""
        handler = self._client._connection
        connect = handler._connect

        def learn(*arguments: Any) -> Any:
            began_ns = now_ns()
            read_ms, connect_ms = connect(*arguments)  # two thirds of the timeout that was granted
            self._timeout_ns = int(min(self.timeout * 1000, read_ms * 1.5) * 1e6)
            self._validity = Validity(began_ns, int(read_ms * 1.5e6), self._timeout_ns)
            return read_ms, connect_ms

        handler._connect = learn

    def _on_state(self, state: str) -> None:
        if state == KazooState.LOST:
            self._until_ns = 0
        with self.changed:
            self.changed.notify_all()

    @property
    def id(self) -> int:
        """The number of the current session; another one has begun if it differs."""
        return int(self._client._session_id or 0)

    def valid_until_ns(self, session_id: int) -> int:
        """Until when the nodes of a session surely exist; 0 if it is over."""
        if self._generation != process.generation or session_id != self.id:
            return 0
        return self._until_ns

    # ---- requests ----

    def ask(self, name: str, *arguments: Any, until_ns: int, **options: Any) -> Any:
        """Send a request, and wait for its reply until then, but no longer than a third of the timeout.

        Raises:
            Unavailable: there was no reply.
            SetupError: the servers refuse it.
            KazooException: what the reply says, such as `NoNodeError`.
        """
        send = partial(getattr(self._client, f"{name}_async"), *arguments, **options)
        try:
            return self._request(send, until_ns, is_write=name in _WRITES)
        except _REFUSED as error:
            problem = f"{self.hosts} refuses {arguments[0]} to this login: {type(error).__name__}"
            raise SetupError(problem) from error

    def _request(self, send: Callable[[], Any], until_ns: int, *, is_write: bool) -> Any:
        validity, sent_ns = self._validity, now_ns()
        seconds = min((until_ns - sent_ns) / 1e9, max(0.05, self.timeout / 3))
        if seconds <= 0:
            raise Unavailable(f"no reply from {self.hosts} in time")
        try:
            result = send().get(timeout=seconds)
            if isinstance(result, list) and result and isinstance(result[0], _AWAY):
                raise result[0]  # a transaction returns its errors
        except _AWAY as error:
            raise Unavailable(f"no reply from {self.hosts}: {type(error).__name__}") from error
        with self._noting:
            if validity is not None and validity is self._validity:
                validity.answered(sent_ns, now_ns())
                if is_write:
                    self._until_ns = max(self._until_ns, validity.committed(sent_ns))
        return result

    def _confirm(self, until_ns: int) -> None:
        """Send a write that changes nothing. It needs no right: a quorum commits its refusal, too.

        ``sync`` would not do, since a leader that is cut off answers it alone.
        """
        transaction = self._client.transaction()
        transaction.check("/", -1)
        self._request(transaction.commit_async, until_ns, is_write=True)

    def refresh(self, until_ns: int) -> None:
        """Make sure that the session has enough validity for a new holder.

        Raises:
            Unavailable: it has not, so far.
        """
        needed_ns = now_ns() + int(_FRESH * self._timeout_ns)
        if self._until_ns < needed_ns:
            self._confirm(until_ns)
        if self._until_ns < needed_ns:
            raise Unavailable(f"the leader of {self.hosts} has not confirmed the session")

    # ---- the nodes of holders ----

    def watch(self, path: str, on_gone: Callable[[], object], until_ns: int) -> Any:
        """Call ``on_gone()`` when this node is deleted. Return its stat; None if it is gone already."""
        self._watched[path] = on_gone
        try:
            return self._set_watch(path, until_ns)
        except BaseException:
            self._watched.pop(path, None)
            raise

    def _set_watch(self, path: str, until_ns: int) -> Any:
        try:  # unlike exists, get leaves no watch on a missing node
            return self.ask("get", path, partial(self._on_event, path), until_ns=until_ns)[1]
        except NoNodeError:
            self._report_gone(path)
            return None

    def _on_event(self, path: str, event: WatchedEvent) -> None:
        if event.type == EventType.DELETED:
            self._report_gone(path)
        else:  # a watch also ends with a change of the data, and with its connection
            self._lapsed.append(path)

    def _report_gone(self, path: str) -> None:
        on_gone = self._watched.pop(path, None)
        if on_gone is not None:
            on_gone()

    # ---- in the thread ----

    def _beat(self) -> None:
        while not self._over.wait(min(self._timeout_ns / 1e9 / 10, _LONGEST_BEAT)):
            if self._generation != process.generation:
                return
            try:
                self._restore_watches()  # first: a node that nobody watches must not gain validity
                self._send_heartbeat()
                self._clean_up()
                self._remove_folders()
            except (Unavailable, KazooException, SetupError) as error:
                _log.debug("zookeeper: %s", error)

    def _restore_watches(self) -> None:
        for _ in range(len(self._lapsed)):
            path = self._lapsed[0]
            try:
                self._set_watch(path, now_ns() + self._timeout_ns)
            except SetupError:  # its ACL was changed, so nobody would learn of its end
                self._report_gone(path)
            self._lapsed.popleft()

    def _send_heartbeat(self) -> None:
        until_ns = now_ns() + self._timeout_ns
        if self._watched:
            self._confirm(until_ns)
        else:  # sync needs no right, and is not written to the log
            self.ask("sync", "/", until_ns=until_ns)

    def remove_later(self, folder: str, mark: str) -> None:
        """Remove the node with this mark as soon as the servers answer. It may not exist yet."""
        self._strays.append((folder, mark))

    def _clean_up(self) -> None:
        for _ in range(len(self._strays)):
            folder, mark = self._strays[0]
            self.remove(folder, mark, now_ns() + self._timeout_ns)
            self._strays.popleft()

    def remove(self, folder: str, mark: str, until_ns: int) -> None:
        """Remove the node that begins with this mark, if there is one."""
        try:
            for child in self.ask("get_children", folder, until_ns=until_ns):
                if child.startswith(mark):
                    self.ask("delete", f"{folder}/{child}", until_ns=until_ns)
        except NoNodeError:
            pass

    def used(self, folder: str) -> None:
        """Note that a folder was used. It is removed when that is long ago: one-off names do not pile up."""
        self._folders[folder] = now_ns()

    def _remove_folders(self) -> None:
        for folder, used_ns in list(self._folders.items()):
            if now_ns() - used_ns < _KEPT * self._timeout_ns:
                continue
            self._folders.pop(folder, None)
            try:
                self.ask("delete", folder, until_ns=now_ns() + self._timeout_ns)
            except NotEmptyError:
                self._folders.setdefault(folder, now_ns())
            except NoNodeError:
                pass

    def wait(self, until_ns: int, unless: Callable[[], bool]) -> None:
        """Wait until the state of the connection has changed, or until then."""
        with self.changed:
            if not unless():
                self.changed.wait(max(0.0, min((until_ns - now_ns()) / 1e9, self.timeout / 10)))

    def close(self) -> None:
        """End the session: its locks are free at once."""
        self._over.set()
        self._until_ns = 0
        if self._generation == process.generation:
            self._client.stop()
            self._client.close()


def _identity(login: str) -> dict[str, Any]:
    """kazoo's options for ``user:password``."""
    if not login:
        return {}
    user, _, password = login.partition(":")
    return {"auth_data": [("digest", login)], "default_acl": [make_digest_acl(user, password, all=True)]}


_sessions: dict[tuple[str, float, str], Session] = {}
_lock = threading.Lock()


def session_for(hosts: str, timeout: float, login: str = "") -> Session:
    """The session of this process with these servers."""
    with _lock:
        found = _sessions.get((hosts, timeout, login))
        if found is None:
            found = _sessions[hosts, timeout, login] = Session(hosts, timeout, login)
        return found


def close_sessions() -> None:
    """End all sessions of this process."""
    with _lock:
        while _sessions:
            _sessions.popitem()[1].close()


def _forget() -> None:
    """In a forked child: the sessions are the parent's."""
    global _lock
    _lock = threading.Lock()
    _sessions.clear()


process.on_fork(_forget)
