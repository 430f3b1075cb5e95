"""Opens connections that require the client's own connection class, using helper threads.

The class does the whole setup (name, TLS, credentials, HELLO, SELECT) with blocking calls, so it runs in
daemon threads that are never joined. Afterwards its socket is read and written like any other; the connection
object is only kept alive.

Counterparts: none.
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
from redbolt._base.background import start_helper_thread
from redbolt._base.interpreter import current_frames
from redbolt._base.system import AF_UNIX, register_at_fork, strerror
from redbolt._redis.clients.dialer import Dialer
from redbolt._redis.clients.node import Node
from redbolt._redis.clients.tls_setup import pause_tls_setup
from redbolt._redis.pure.connection_opener import enable_keepalive, is_self_connected
from redbolt._redis.pure.tls import TlsSocket

__all__ = ["ClientConnector", "ConnectAttempt"]

_MAX_THREADS = 4  # the maximum number of connecting threads per address of a node
_MAX_TIMEOUT_S = 10.0  # the client's own timeouts are capped at this many seconds
_MAX_MESSAGE_LENGTH = 200
# Exception classes whose messages contain no secrets.
_SAFE_TO_SHOW_ERRORS = {"OSError", "RedisError", "ValkeyError"}
# Errors that cannot be caused by HELLO, so retrying without HELLO would not help.
_NON_HELLO_ERRORS = {"AuthenticationError", "TimeoutError", "MaxConnectionsError"}

type _Address = tuple[str, int] | None  # None means the address that the client was configured with

_connectors: weakref.WeakSet[ClientConnector] = weakref.WeakSet()
_inherited_sockets: list[socket.socket] = []


class ConnectAttempt:
    """One connection attempt. Once it is ``done``, it has either a ``socket`` or an error text
    in ``cause``.
    """

    def __init__(self, address: _Address) -> None:
        self.address = address
        self.done = False
        self.cause = ""
        self.connection: Any = None  # the client's connection object, kept alive while its socket is in use
        self.socket: Any = None
        self.thread = 0  # the id of the connecting thread
        self._is_cancelled = False

    @property
    def is_cancelled(self) -> bool:
        """Whether the connection is no longer needed."""
        return self._is_cancelled

    def set_socket(self, sock: Any) -> None:
        """Store the socket. Close it if the connection is no longer needed."""
        self.socket = sock
        if self._is_cancelled:
            self.drop()

    def drop(self, owns_fd: bool = True) -> None:
        """Close the connection now, or as soon as it is established. If ``owns_fd`` is false, the application
        has closed the descriptor, so only detach the socket. The connecting thread and the connection's owner
        may call this concurrently.
        """
        self._is_cancelled = True
        if self.socket is not None:
            if owns_fd:
                self.socket.close()
            else:
                self.socket.detach()
            self.connection = None

    __del__ = drop


class _Worker:
    """Identifies a thread that opens connections to one address."""

    def __init__(self, address: _Address) -> None:
        self.address = address


class ClientConnector:
    """Manages the connecting threads and pending connects for one node.

    Each address has its own queue and threads, so that a hung primary does not delay connects to its
    successor.
    """

    def __init__(self, node: Node, dialer: Dialer, on_done: Callable[[], None]) -> None:
        self._node = node
        self._dialer = dialer
        self._on_done = on_done
        self._uses_resp3 = False
        self._sends_hello = True
        self.after_fork()
        _connectors.add(self)

    def after_fork(self) -> None:
        """Forget threads that do not exist in the child process."""
        self._queues: dict[_Address, deque[ConnectAttempt]] = {}
        self.workers: dict[_Worker, ConnectAttempt | None] = {}
        """Maps each running thread to its current connection attempt."""

    def begin(self, address: _Address = None) -> ConnectAttempt:
        """Open a connection as soon as fewer than four others to this address are being opened."""
        attempt = ConnectAttempt(address)
        queue = self._queues.setdefault(address, deque())
        queue.append(attempt)
        worker = _Worker(address)
        try:
            if self._admit(worker):
                start_helper_thread(partial(self._run_worker, worker, queue), "redbolt-dialer")
        except BaseException as error:
            self.workers.pop(worker, None)
            if not isinstance(error, RuntimeError):
                raise
            attempt.cause = str(error)  # no thread can be started
            attempt.done = True
        return attempt

    def _admit(self, worker: _Worker) -> bool:
        """Add a worker, unless its address has enough. Return whether it was added.

        Adding before counting keeps the limit without a mutex: among concurrent callers, the earliest stay.
        """
        workers = self.workers
        workers[worker] = None
        same_address = [each for each in workers.copy() if each.address == worker.address]
        if worker in same_address[:_MAX_THREADS]:
            return True
        workers.pop(worker, None)
        return False

    def _run_worker(self, worker: _Worker, queue: deque[ConnectAttempt]) -> None:
        workers = self.workers
        while True:
            workers[worker] = None
            try:
                attempt = queue.popleft()
            except IndexError:
                workers.pop(worker, None)
                # Check again: `begin` may just have queued an attempt, expecting this thread to handle it.
                if queue and self._admit(worker):
                    continue
                return
            if not attempt.is_cancelled:
                attempt.thread = threading.get_ident()
                workers[worker] = attempt
                self._run_attempt(attempt)
                self._on_done()
            del attempt

    def _run_attempt(self, attempt: ConnectAttempt) -> None:
        hello = self._sends_hello
        try:
            try:
                self._connect(attempt, hello)
            except Exception as error:
                names = _class_names(error)
                may_lack_hello = (
                    names & {"ConnectionError", "ResponseError"} and not names & _NON_HELLO_ERRORS
                )
                if not (may_lack_hello and hello and self._uses_resp3):
                    raise
                self._connect_without_hello(attempt, error)
        except BaseException as error:
            attempt.cause = self._cause_of(error)
        attempt.done = True

    def _connect_without_hello(self, attempt: ConnectAttempt, first: Exception) -> None:
        """Try again without HELLO, which some servers and proxies do not know."""
        try:
            self._connect(attempt, False)
            self._sends_hello = False
        except Exception as second:
            raise second if "ResponseError" in _class_names(first) else first from None

    def _connect(self, attempt: ConnectAttempt, hello: bool) -> None:
        connection: Any = None
        try:
            connection = attempt.connection = self._dialer.make(attempt.address)
            self._uses_resp3 = str(getattr(connection, "protocol", None)) == "3"
            if self._uses_resp3 and not hello:
                connection.protocol = 2
            for name in ("socket_timeout", "socket_connect_timeout"):
                timeout = getattr(connection, name, None)
                if timeout is None or timeout > _MAX_TIMEOUT_S:
                    setattr(connection, name, _MAX_TIMEOUT_S)
            connection.connect()
            if self._uses_resp3 and str(connection.protocol) == "2":
                self._sends_hello = False  # redis-py itself has tried again without HELLO
            sock = getattr(connection, "_sock", None)
            if not _is_socket(sock):
                raise _UnusableConnectionError(f"{self._dialer.name} has no socket that a lock can use")
            if _has_unread(connection):
                raise _UnusableConnectionError(
                    f"{self._dialer.name} left unread data on the socket after connecting"
                )
            if sock.family != AF_UNIX:
                # A TLS handshake proves that there is a server. If it has hung up, the first send says why.
                if not isinstance(sock, ssl.SSLSocket) and is_self_connected(sock):
                    raise ConnectionRefusedError(errno.ECONNREFUSED, strerror(errno.ECONNREFUSED))
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                # If the client has set keepalive, its settings are kept.
                if not sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE):
                    enable_keepalive(sock)
            sock.setblocking(False)
            attempt.set_socket(TlsSocket(sock) if isinstance(sock, ssl.SSLSocket) else sock)
        except BaseException:
            attempt.connection = None
            _disconnect(connection)
            raise

    def _cause_of(self, error: BaseException) -> str:
        """Describe an error. Its message is included only for exception classes that do not leak secrets."""
        name = type(error).__name__
        module = type(error).__module__.split(".")[0]
        if isinstance(error, (_UnusableConnectionError, LookupError)):
            return str(error)
        if fault := self._dialer.tls_fault(error):
            return fault
        if (
            module not in ("builtins", "redis", "socket", "ssl", "valkey")
            or not _class_names(error) & _SAFE_TO_SHOW_ERRORS
        ):
            return f"{name} was raised by {self._dialer.name} while connecting"
        text = " ".join(self._node.scrubbed(str(error)).split())
        return f"{name}: {text[:_MAX_MESSAGE_LENGTH]}"


class _UnusableConnectionError(Exception):
    """The connection class does not create a usable connection."""


def _is_socket(value: object) -> TypeGuard[socket.socket]:
    # Under eventlet, SSLSocket is not a subclass of socket.socket.
    return isinstance(value, (socket.socket, ssl.SSLSocket))


def _class_names(error: BaseException) -> set[str]:
    return {base.__name__ for base in type(error).__mro__}


def _has_unread(connection: Any) -> bool:
    """Return whether the client's parser has unread bytes, which the socket will not return again."""
    parser = getattr(connection, "_parser", None)
    has_data = getattr(getattr(parser, "_reader", None), "has_data", None)
    unread_bytes = getattr(getattr(parser, "_buffer", None), "unread_bytes", None)
    return bool((has_data is not None and has_data()) or (unread_bytes is not None and unread_bytes()))


def _disconnect(connection: Any) -> None:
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
    pause_tls_setup()  # first, since a TLS socket replaces the plain one meanwhile
    connectors = list(_connectors)
    attempts = [
        attempt
        for connector in connectors
        for attempt in list(connector.workers.values())
        if attempt is not None
    ]
    frames = current_frames() if attempts else {}
    for attempt in attempts:
        frame: FrameType | None = frames.get(attempt.thread)
        while frame is not None:
            _inherited_sockets.extend(value for value in frame.f_locals.values() if _is_socket(value))
            frame = frame.f_back


def _after_fork() -> None:
    for sock in _inherited_sockets:
        sock.close()
    _inherited_sockets.clear()


register_at_fork(before=_before_fork, after_in_parent=_inherited_sockets.clear)
process.on_fork(_after_fork)
