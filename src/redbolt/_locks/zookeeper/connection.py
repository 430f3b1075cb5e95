"""A kazoo client whose requests are pipelined, time out, and fail over from a silent server.

kazoo's public methods offer none of this, so this module uses its internals.
"""

from __future__ import annotations

import socket
import threading
import time
import traceback
from contextlib import suppress
from typing import Any, Final

from kazoo import exceptions
from kazoo.client import KazooClient, KazooState
from kazoo.handlers.threading import SequentialThreadingHandler
from kazoo.protocol.connection import PURESASL_AVAILABLE
from kazoo.protocol.serialization import Create, Create2, Delete, Sync, Transaction
from kazoo.security import OPEN_ACL_UNSAFE, make_digest_acl

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._base.extras import missing_extra
from redbolt._locks.sessions.backend import Unavailable
from redbolt._locks.zookeeper.address import Settings
from redbolt._locks.zookeeper.validity import Validity
from redbolt.errors import SetupError

__all__ = ["Connection"]

_WRITE_REQUESTS: Final = (Create, Create2, Delete, Transaction)
_UNAVAILABLE_ERRORS: Final = (
    exceptions.ConnectionLoss, exceptions.OperationTimeoutError, exceptions.SessionExpiredError,
    exceptions.SessionMovedError, exceptions.AuthFailedError, exceptions.UnimplementedError,
)  # fmt: skip
_RETRY_POLICY: Final = {"max_tries": -1, "delay": 0.05, "max_delay": 0.5}
_CONNECT_TIMEOUT: Final = 2.0  # the TCP connect timeout, in seconds
_HANDSHAKE_TIMEOUT: Final = 4.0  # the timeout for each handshake step, in seconds
_MIN_FAILOVER_TIMEOUT_NS: Final = 1_000_000_000  # the minimum time without replies before switching servers
_MAX_QUEUED: Final = 100  # kazoo blocks its caller when a few hundred requests are unsent


class _Handler(SequentialThreadingHandler):  # type: ignore[misc]
    @staticmethod
    def sleep_func(seconds: float) -> None:
        # kazoo binds `time.sleep` at its import, which may precede monkey patching.
        time.sleep(seconds)

    def dispatch_callback(self, callback: Any) -> None:
        callback.func(*callback.args)  # our watchers never block, so they need no other thread

    def select(self, readers: list[Any], *arguments: Any) -> Any:
        # One TLS record can hold several replies. Once it is decrypted, its socket is no longer readable.
        decrypted = [sock for sock in readers if hasattr(sock, "pending") and sock.pending()]
        if decrypted:
            return decrypted, [], []

        ready = super().select(readers, *arguments)
        if process.patched_by() == "eventlet":
            # If two sockets are ready, eventlet wakes this greenlet twice. kazoo would mistake the second
            # wake-up for a timeout of its next wait.
            time.sleep(0)
        return ready

    def create_connection(self, *arguments: Any, **options: Any) -> Any:
        try:
            return super().create_connection(*arguments, **options | {"timeout": _CONNECT_TIMEOUT})
        except OSError as error:  # kazoo leaves the socket of a failed TLS connection open
            for frame, _ in traceback.walk_tb(error.__traceback__):
                for value in list(frame.f_locals.values()):
                    if isinstance(value, socket.socket):
                        value.close()
            raise


class Connection:
    """The connection to one server of an ensemble at a time. See `Address` for the arguments.

    Attributes:
        timeout_ns: the session timeout: the requested value, or the negotiated value if that is lower.
        acl: the ACL for new nodes.
        fault: why there is no connection; empty if there is one.
        replied_ns: when the servers have last answered.
        is_legacy: whether the servers lack the request types added in ZooKeeper 3.5.
    """

    def __init__(self, hosts: str, timeout: float, credentials: str, settings: Settings) -> None:
        self.hosts = hosts
        self.timeout = timeout
        self.timeout_ns = int(timeout * 1e9)
        self.fault = "not connected yet"
        self.is_legacy = False
        self._client = _new_client(hosts, timeout, credentials, dict(settings))
        self.acl = self._client.default_acl or OPEN_ACL_UNSAFE
        self._valid_until_ns = self.replied_ns = 0
        # Computes the session's guaranteed lifetime. It is replaced on each reconnect.
        self._validity: Validity | None = None
        self._mutex = threading.Lock()
        self._connected = threading.Event()
        self._is_auth_rejected = False
        self._server: tuple[Any, ...] = ()
        self._addresses: list[tuple[Any, ...]] = []
        # The async result of the oldest known pending request, and when the request was sent.
        self._oldest_pending: tuple[Any, int] | None = None
        kazoo_connection = self._client._connection
        invoke = kazoo_connection._invoke
        kazoo_connection._invoke = lambda timeout, *args, **kwargs: invoke(
            min(timeout, _HANDSHAKE_TIMEOUT), *args, **kwargs
        )
        self._resolve_hosts, kazoo_connection._expand_client_hosts = (
            kazoo_connection._expand_client_hosts,
            self._servers_to_try,
        )
        self._handshake, kazoo_connection._connect = kazoo_connection._connect, self._connect
        self._client.add_listener(self._on_state)
        self._client.start_async()

    def _servers_to_try(self) -> list[tuple[Any, ...]]:
        """Resolve the host names, falling back to the previous addresses if DNS fails.

        The most recently used server comes last.
        """
        self._addresses = self._resolve_hosts() or self._addresses
        return sorted(self._addresses, key=lambda server: server == self._server)

    def _has_holders(self) -> bool:
        """Return whether any lock is held. A holder must not connect to a server that lags behind."""
        return False

    def _connect(self, *server: Any) -> Any:
        began_ns = now_ns()
        if not self._has_holders() or began_ns - self.replied_ns > self.timeout_ns:
            # Forget the last transaction id seen. Servers that have lost their data would otherwise reject
            # this client for being ahead of them.
            self._client.last_zxid = 0
        try:
            # Kazoo's read timeout is two thirds of the negotiated session timeout.
            read_ms, connect_ms = self._handshake(*server)
        except Exception as error:
            self.fault = str(error) or type(error).__name__
            self._is_auth_rejected = isinstance(error, (exceptions.AuthFailedError, exceptions.SASLException))
            raise
        self.timeout_ns = int(min(self.timeout * 1000, read_ms * 1.5) * 1e6)
        self._validity = Validity(began_ns, int(read_ms * 1.5e6), self.timeout_ns)
        self._server = server
        self.fault = ""
        self._is_auth_rejected = False
        self._oldest_pending = None
        if self.replied_ns:  # this server may lag behind the previous one
            self._send(Sync("/"))
        self._connected.set()
        return read_ms, connect_ms

    def _on_state(self, state: str) -> None:
        if state != KazooState.CONNECTED:
            self._connected.clear()
            self.fault = self.fault or "the connection was lost"
        if state == KazooState.LOST:
            with self._mutex:
                self._valid_until_ns = 0
                self._validity = None

    def _restart_if_stopped(self) -> None:
        """Restart kazoo, which stops after an authentication failure or an unexpected reply."""
        if not self._client._connection._connection_routine.is_alive():
            self._client.start_async()

    @property
    def id(self) -> int:
        """The current session id. A different value means that a new session has begun."""
        return int(self._client._session_id or 0)

    def execute(self, request: Any, until_ns: int) -> Any:
        """Send one request, and return its reply; see `execute_all`."""
        return self.execute_all([request], until_ns)[0]

    def execute_all(self, requests: list[Any], until_ns: int) -> list[Any]:
        """Send requests in one round trip, and return their replies. The servers execute them in order.

        Raises:
            Unavailable: there was no reply by the deadline.
            SetupError: the servers rejected a request or the credentials.
            KazooException: the error from the first failed reply, such as `NoNodeError`.
        """
        self.wait_until_ready(until_ns)
        validity = self._validity
        sent_ns = now_ns()
        results = [self._send(request) for request in requests]
        failover_ns = self._failover_deadline_ns(results[0], sent_ns)
        while not results[-1].wait(max(0, min(until_ns, failover_ns) - now_ns()) / 1e9):
            if validity is not self._validity:
                raise Unavailable(f"no reply from {self.hosts}: the connection was lost")
            failover_ns = self._failover_deadline_ns(results[0], sent_ns)
            if now_ns() >= failover_ns:
                self._disconnect()
                failover_ns = now_ns() + _MIN_FAILOVER_TIMEOUT_NS
            if now_ns() >= until_ns:
                raise Unavailable(f"no reply from {self.hosts} in time")
        replies = list(map(self._unwrap_reply, requests, results, strict=False))
        with self._mutex:
            self.replied_ns = now_ns()
            if validity is not None and validity is self._validity:
                validity.record_reply(sent_ns, self.replied_ns)
                if isinstance(requests[0], _WRITE_REQUESTS):
                    self._valid_until_ns = max(self._valid_until_ns, validity.record_commit(sent_ns))
        return replies

    def _failover_deadline_ns(self, result: Any, sent_ns: int) -> int:
        """Return the time at which the server counts as unresponsive.

        Pending requests count even if their callers have stopped waiting.
        """
        oldest = self._oldest_pending
        if oldest is None or oldest[0].ready():
            oldest = self._oldest_pending = result, sent_ns
        return max(oldest[1], self.replied_ns) + max(self.timeout_ns // 5, _MIN_FAILOVER_TIMEOUT_NS)

    def send_nowait(self, request: Any) -> None:
        """Send a fire-and-forget request, if that is possible without waiting."""
        if self._is_ready():
            self._send(request)

    def _send(self, request: Any) -> Any:
        result = self._client.handler.async_result()
        self._client._call(request, result)
        return result

    def _is_ready(self) -> bool:
        return self._connected.is_set() and len(self._client._queue) < _MAX_QUEUED

    def wait_until_ready(self, until_ns: int) -> None:
        """Wait up to 250 ms until requests can be sent. Raises `Unavailable` or `SetupError` otherwise."""
        # Keep the wait short, so that the caller can check for cancellation before it retries.
        until_ns = min(until_ns, now_ns() + 250_000_000)
        while not self._is_ready():
            if self._is_auth_rejected:
                raise SetupError(f"{self.hosts} rejected these credentials: {self.fault}")
            if now_ns() >= until_ns:
                raise Unavailable(f"no reply from {self.hosts}: {self.fault or 'too many requests'}")
            if self._connected.wait((until_ns - now_ns()) / 1e9):
                time.sleep(0.005)

    def _unwrap_reply(self, request: Any, result: Any) -> Any:
        error = result.exception if result.ready() else exceptions.ConnectionLoss()
        reply = result.value
        if isinstance(request, Transaction) and reply and isinstance(reply[0], _UNAVAILABLE_ERRORS):
            error = reply[0]  # a transaction returns its errors instead of raising them
        if error is None:
            return reply
        self.is_legacy |= isinstance(error, exceptions.UnimplementedError)
        if isinstance(error, _UNAVAILABLE_ERRORS):
            raise Unavailable(f"no reply from {self.hosts}: {type(error).__name__}")
        if isinstance(error, (exceptions.NoAuthError, exceptions.InvalidACLError)):
            what = getattr(request, "path", "a write")
            raise SetupError(
                f"{self.hosts} denied permission for {what} with these credentials: {type(error).__name__}"
            )
        raise error

    def _disconnect(self) -> None:
        """Disconnect, so that kazoo moves to the next server.

        kazoo itself detects an unresponsive server only while no requests are being sent.
        """
        sock = self._client._connection._socket
        if sock is not None and self._connected.is_set():
            with suppress(OSError), socket.fromfd(sock.fileno(), sock.family, sock.type) as raw_socket:
                raw_socket.shutdown(socket.SHUT_RDWR)


def _new_client(hosts: str, timeout: float, credentials: str, options: dict[str, Any]) -> KazooClient:
    if credentials:
        user, _, password = credentials.partition(":")
        options |= {
            "auth_data": [("digest", credentials)],
            "default_acl": [make_digest_acl(user, password, all=True)],
        }
    if "sasl_options" in options:
        if not PURESASL_AVAILABLE:
            raise SetupError(str(missing_extra("SASL", "puresasl", "pure-sasl")))
        options["sasl_options"] = dict(options["sasl_options"])
    handler = _Handler()
    retry = {**_RETRY_POLICY, "sleep_func": handler.sleep_func}
    return KazooClient(hosts, timeout, handler=handler, connection_retry=retry, **options)
