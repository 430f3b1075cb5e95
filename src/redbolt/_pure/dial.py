"""Opens connections that require the client's own connection class, using helper threads.

The class does the whole setup (name, TLS, credentials, HELLO, SELECT) with blocking calls, so it runs in
daemon threads that are never joined. Afterwards its socket is read and written like any other; the connection
object is only kept alive.
"""

from __future__ import annotations

import errno
import socket
import ssl
import threading
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any, TypeGuard

from redbolt._base import process
from redbolt._base.background import start_helper
from redbolt._base.interpreter import current_frames
from redbolt._base.system import AF_UNIX, register_at_fork, strerror
from redbolt._base.weak import copy_members
from redbolt._clients.dialer import Dialer
from redbolt._pure.opening import is_to_itself, keep_alive
from redbolt._pure.tls import TlsSocket
from redbolt.node import Node

__all__ = ["Dial", "Dialing"]

_MAX_AT_ONCE = 4  # the maximum number of connecting threads per node
_MAX_TIMEOUT_S = 10.0  # the client's own timeouts are capped at this many seconds
_MAX_TEXT = 200
_OPEN = {"OSError", "RedisError", "ValkeyError"}  # exception classes whose messages contain no secrets
# Errors that cannot be caused by HELLO, so retrying without HELLO would not help.
_ELSEWHERE = {"AuthenticationError", "TimeoutError", "MaxConnectionsError"}

_UNREADABLE = errno.ENOENT, errno.EACCES  # the errors for an unreadable certificate file

_all: weakref.WeakSet[Dialing] = weakref.WeakSet()
_inherited: list[socket.socket] = []


class Dial:
    """One connection attempt. Once it is ``done``, it has either a ``socket`` or an error text
    in ``cause``.
    """

    def __init__(self, address: tuple[str, int] | None) -> None:
        self.address = address  # None means the address that the client was configured with
        self.done = False
        self.cause = ""
        self.connection: Any = None  # the client's connection object, kept alive while its socket is in use
        self.socket: Any = None
        self.thread = 0  # the id of the connecting thread
        self._unwanted = False

    @property
    def unwanted(self) -> bool:
        """Whether the connection is no longer needed."""
        return self._unwanted

    def give(self, sock: Any) -> None:
        """Store the socket. Close it if the connection is no longer needed."""
        self.socket = sock
        if self._unwanted:
            self.drop()

    def drop(self, ours: bool = True) -> None:
        """Close the connection now, or as soon as it is established. If ``ours`` is false, the application
        has closed the descriptor, so only detach the socket. The connecting thread and the connection's owner
        may call this concurrently.
        """
        self._unwanted = True
        if self.socket is not None:
            if ours:
                self.socket.close()
            else:
                self.socket.detach()
            self.connection = None

    __del__ = drop


class Dialing:
    """Manages the dialer threads and pending connects for one node."""

    def __init__(self, node: Node, dialer: Dialer, on_done: Callable[[], None]) -> None:
        self._node = node
        self._dialer = dialer
        self._on_done = on_done
        self._speaks_3 = False
        self._says_hello = True
        self.after_fork()
        _all.add(self)

    def after_fork(self) -> None:
        """Forget threads that do not exist in the child process."""
        self._queue: deque[Dial] = deque()
        self.workers: dict[object, Dial | None] = {}
        """Maps each running thread to its current connection attempt."""

    def begin(self, address: tuple[str, int] | None = None) -> Dial:
        """Open a connection as soon as fewer than four others are being opened."""
        dial, workers = Dial(address), self.workers
        self._queue.append(dial)
        if len(workers) < _MAX_AT_ONCE:
            me = object()
            try:
                workers[me] = None
                start_helper(partial(self._work, me), "redbolt-dialer")
            except BaseException as error:
                workers.pop(me, None)
                if not isinstance(error, RuntimeError):
                    raise
                dial.cause, dial.done = str(error), True  # no thread can be started
        return dial

    def _work(self, me: object) -> None:
        queue, workers = self._queue, self.workers
        while True:
            workers[me] = None
            try:
                dial = queue.popleft()
            except IndexError:
                workers.pop(me, None)
                # Check again: `begin` may just have queued an attempt, expecting this thread to handle it.
                if not queue:
                    return
                continue
            if not dial.unwanted:
                dial.thread = threading.get_ident()
                workers[me] = dial
                self._make(dial)
                self._on_done()
            del dial

    def _make(self, dial: Dial) -> None:
        hello = self._says_hello
        try:
            try:
                self._connect(dial, hello)
            except Exception as error:
                names = _names(error)
                maybe = names & {"ConnectionError", "ResponseError"} and not names & _ELSEWHERE
                if not (maybe and hello and self._speaks_3):
                    raise
                self._connect_without(dial, error)
        except BaseException as error:
            dial.cause = self._cause_of(error)
        dial.done = True

    def _connect_without(self, dial: Dial, first: Exception) -> None:
        """Try again without HELLO, which some servers and proxies do not know."""
        try:
            self._connect(dial, False)
            self._says_hello = False
        except Exception as second:
            raise second if "ResponseError" in _names(first) else first from None

    def _connect(self, dial: Dial, hello: bool) -> None:
        connection: Any = None
        try:
            connection = dial.connection = self._dialer.make(dial.address)
            self._speaks_3 = str(getattr(connection, "protocol", None)) == "3"
            if self._speaks_3 and not hello:
                connection.protocol = 2
            for name in ("socket_timeout", "socket_connect_timeout"):
                own = getattr(connection, name, None)
                if own is None or own > _MAX_TIMEOUT_S:
                    setattr(connection, name, _MAX_TIMEOUT_S)
            connection.connect()
            if self._speaks_3 and str(connection.protocol) == "2":
                self._says_hello = False  # redis-py itself has tried again without HELLO
            sock = getattr(connection, "_sock", None)
            if not _is_socket(sock):
                raise _Unfit(f"{self._dialer.name} has no socket that a lock can use")
            if _has_unread(connection):
                raise _Unfit(f"{self._dialer.name} left unread data on the socket after connecting")
            if sock.family != AF_UNIX:
                if is_to_itself(sock):
                    raise ConnectionRefusedError(errno.ECONNREFUSED, strerror(errno.ECONNREFUSED))
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                # If the client has set keepalive, its settings are kept.
                if not sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE):
                    keep_alive(sock)
            sock.setblocking(False)
            dial.give(TlsSocket(sock) if isinstance(sock, ssl.SSLSocket) else sock)
        except BaseException:
            dial.connection = None
            _hang_up(connection)
            raise

    def _cause_of(self, error: BaseException) -> str:
        """Describe an error. Its message is included only for exception classes that do not leak secrets."""
        name, module = type(error).__name__, type(error).__module__.split(".")[0]
        if isinstance(error, (_Unfit, LookupError)):
            return str(error)
        if module not in ("builtins", "redis", "socket", "ssl", "valkey") or not _names(error) & _OPEN:
            return f"{name} was raised by {self._dialer.name} while connecting"
        text = " ".join(self._node.scrubbed(str(error)).split())
        if self._dialer.what == "TLS" and any(strerror(code) in text for code in _UNREADABLE):
            return f"[SSL: SETTINGS] {text[:_MAX_TEXT]}"
        return f"{name}: {text[:_MAX_TEXT]}"


class _Unfit(Exception):
    """The connection class does not create a usable connection."""


def _is_socket(value: object) -> TypeGuard[socket.socket]:
    # Under eventlet, SSLSocket is not a subclass of socket.socket.
    return isinstance(value, (socket.socket, ssl.SSLSocket))


def _names(error: BaseException) -> set[str]:
    return {base.__name__ for base in type(error).__mro__}


def _has_unread(connection: Any) -> bool:
    """Return whether the client's parser has unread bytes, which the socket will not return again."""
    parser = getattr(connection, "_parser", None)
    has_data = getattr(getattr(parser, "_reader", None), "has_data", None)
    unread_bytes = getattr(getattr(parser, "_buffer", None), "unread_bytes", None)
    return bool((has_data is not None and has_data()) or (unread_bytes is not None and unread_bytes()))


def _hang_up(connection: Any) -> None:
    try:
        if connection is not None:
            connection.disconnect()
    except BaseException:
        pass  # connecting has failed already, and that error is reported


# ---- fork ----


def _before_fork() -> None:
    """Collect the sockets that helper threads are still connecting, so that a forked child can close them.
    They are reachable only through those threads' stack frames.
    """
    dialings = copy_members(_all)
    dials = [dial for dialing in dialings for dial in list(dialing.workers.values()) if dial is not None]
    frames = current_frames() if dials else {}
    for dial in dials:
        frame: FrameType | None = frames.get(dial.thread)
        while frame is not None:
            _inherited.extend(value for value in frame.f_locals.values() if _is_socket(value))
            frame = frame.f_back


def _in_child() -> None:
    for sock in _inherited:
        sock.close()
    _inherited.clear()


register_at_fork(before=_before_fork, after_in_parent=_inherited.clear)
process.on_fork(_in_child)
