"""Opening a connection: resolve the node's name, and try its addresses until a socket is connected.

Counterparts: _core/connection.pxi, _core/connection_log.pxi, _core/portable.h, _core/socket_sharing.pxi.
"""

from __future__ import annotations

import _socket
import atexit
import errno
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from redbolt._base import greenlets, process
from redbolt._base.clock import NEVER, now_ns
from redbolt._base.system import AF_UNIX, CONNECTING_ERRORS, LINGER_RESET, WINDOWS, select, strerror
from redbolt._redis.engine import connection_log
from redbolt._redis.engine.contract import MAX_CLIENTS_ERROR
from redbolt._redis.protocol.timeouts import EncodedTimeout, health_check_timeout_ns
from redbolt._redis.pure import descriptors
from redbolt._redis.pure.descriptors import NO_IDENTITY
from redbolt._redis.pure.resolve import Address, Lookup

if TYPE_CHECKING:
    from redbolt._redis.pure.client_connector import ClientConnector, ConnectAttempt
    from redbolt._redis.pure.connection_set import ConnectionSet
    from redbolt._redis.pure.node_state import NodeState
    from redbolt._redis.pure.request import Request

__all__ = [
    "BROKEN",
    "CLOSED",
    "CONNECTING",
    "DEAD",
    "HANDSHAKE",
    "READY",
    "RESOLVING",
    "RETIRED",
    "ConnectionOpener",
    "enable_keepalive",
    "error_message",
    "is_self_connected",
]

RESOLVING: Final = 0
CONNECTING: Final = 1
HANDSHAKE: Final = 2  # waiting for a handshake or PING reply before the connection can be used
READY: Final = 3
DEAD: Final = 4  # no more data will arrive
BROKEN: Final = 5  # abandoned by the client, and about to be drained and closed
RETIRED: Final = 6
CLOSED: Final = 7

_CONNECT_RETRY_NS = 1_000_000
_DISCONNECT_MESSAGES: Final = "EOF", strerror(errno.ECONNRESET), strerror(errno.EPIPE)
_WOULD_BLOCK_ERRNOS = frozenset((errno.EAGAIN, errno.EWOULDBLOCK))
_KEEPALIVE_OPTIONS: Final = tuple(
    (getattr(socket, name), value)
    for names, value in (
        (("TCP_KEEPIDLE", "TCP_KEEPALIVE"), 30),
        (("TCP_KEEPINTVL",), 10),
        (("TCP_KEEPCNT",), 3),
    )
    for name in names
    if hasattr(socket, name)
)
"""TCP keepalive options that close a connection after a minute without a response, even if it is idle."""


class _PooledSocket(_socket.socket):
    """A socket that may stay open until the process exits."""

    __slots__ = ()
    # Avoid a ResourceWarning: a socket whose owner is in a reference cycle is finalized before the watchdog
    # can close it.
    __del__ = _socket.socket.close


@atexit.register
def _detach_sockets_at_exit() -> None:
    """Do not close pooled sockets during finalization: the program may have closed their descriptors."""
    if not process.is_subinterpreter():
        _PooledSocket.__del__ = _socket.socket.detach  # type: ignore[assignment]


class ConnectionOpener:
    """The part of a connection that opens the socket. `Connection` adds the protocol."""

    # Without slots, the interpreter's fast lookup ends at 30 attributes.
    __slots__ = (
        "__weakref__", "_addresses", "_addresses_tried", "_connect_attempt", "_identity", "_logged_as",
        "_lookup", "_lookup_deadline_ns", "_next_address_ns", "_tests_reachability", "address_index", "cause",
        "conn_set", "connect_deadline_ns", "connect_retry_ns", "created_ns", "fd", "is_failure_ignored",
        "is_in_sync", "lock", "may_take_spare", "node", "node_timeout_ns", "opened_ns", "owned_sockets",
        "polled", "reply_deadline_ns", "sock", "state", "tests_connection_limit",
    )  # fmt: skip

    def __init__(
        self, conn_set: ConnectionSet, node: NodeState, now: int, node_timeout_ns: EncodedTimeout
    ) -> None:
        self.conn_set = conn_set
        self.lock = conn_set.lock
        self.node = node
        self.state = RESOLVING
        self.cause = ""
        self.opened_ns = now  # the start of the connect timeout; an extension can move it into the future
        self.created_ns = now  # never extended, so it shows whether the connection predates an address change
        self.node_timeout_ns = node_timeout_ns
        self.is_in_sync = True  # whether replies can still be matched reliably to the commands that were sent
        self.owned_sockets: list[socket.SocketType] = []
        self.sock: socket.SocketType | None = None
        self.fd = -1
        self.polled = (-1, 0)  # descriptor and events that are registered with the connection set's poll
        self.connect_retry_ns = 0  # when to retry connecting, or 0
        # The connect deadline, or 0.
        self.connect_deadline_ns = now + node.connect_timeout_ns if node.connect_timeout_ns else 0
        # The index of the address in use among the resolved addresses; initially, the first one to try.
        self.address_index = node.first_address
        self._identity = NO_IDENTITY  # the socket's device and inode
        # This connection is probing the node, and other connections wait for the result.
        self._tests_reachability = False
        self._addresses: list[Address] = []
        self._addresses_tried = 0  # how many addresses were tried
        self._next_address_ns = 0  # when to move on to the next address, or 0
        # The helper thread's connect, if the client's own connection class is used.
        self._connect_attempt: ConnectAttempt | None = None
        # The address lookup, which starts when an address is first needed.
        self._lookup: Lookup | None = None
        self._lookup_deadline_ns = 0  # when to stop waiting for DNS and use the cached addresses, or 0
        self.reply_deadline_ns = 0  # the reply deadline while the connection is being checked, or 0
        # Whether the connection may take a spare socket. This is cleared once it opens its own.
        self.may_take_spare = conn_set.tracking is None
        # This connect tests whether the node is still at its connection limit.
        self.tests_connection_limit = False
        self.is_failure_ignored = False  # a failure of this connection does not count against the node
        # The process generation and the peer's address, from when the socket is open until it is discarded.
        self._logged_as: tuple[int, str] | None = None

    def advance_connect(self, now: int, events: int) -> None:
        """Continue connecting, as far as possible without blocking."""
        if self.may_take_spare and self._borrow(now):
            return
        if self.state == RESOLVING:
            lookup = self._resolve(now)
            if not lookup.done:
                return
            if not lookup.addresses:
                self.end(f"cannot resolve its name: {lookup.error}")
            elif self.node.connector is not None:
                self._connect_with_client(self.node.connector, lookup.addresses[0])
            else:
                self._addresses = lookup.addresses
                self._start_connect(now)
        elif self.connect_retry_ns:
            if now >= self.connect_retry_ns:
                self._start_connect(now)
        elif events:
            self._finish_connect(now)
        elif self._next_address_ns and now >= self._next_address_ns:
            self._next_address(now, "the connection attempt timed out")

    def _resolve(self, now: int) -> Lookup:
        """Return the address lookup for this connection, which may still be in progress."""
        resolver = self.node.resolver
        lookup = self._lookup or resolver.addresses(self.node.has_live_socket)
        self._lookup_deadline_ns = 0

        last = resolver.last_result()
        if last is not None and not lookup.addresses:
            due_ns = lookup.begun_ns + health_check_timeout_ns(self.node_timeout_ns)
            if lookup.done or now >= due_ns:
                lookup = last
            else:
                self._lookup_deadline_ns = due_ns
        self._lookup = lookup
        return lookup

    def _borrow(self, now: int) -> bool:
        """Take a spare socket or wait for one. Return False if the connection has to open its own."""
        sharing = self.node.sharing
        ahead = sharing.waiters_ahead(self, now)
        self.connect_retry_ns = 0
        if self.take_spare(now, ahead):
            return True
        self.is_failure_ignored = sharing.must_wait(self, now)
        if self.is_failure_ignored:
            self.state = CONNECTING
            self.connect_retry_ns = now + _CONNECT_RETRY_NS * min(1 + ahead // 4, 20)
            self.node.run_watchdog_by(now + _CONNECT_RETRY_NS)
            return True

        sharing.forget(self)
        sharing.users.add(self)
        self.may_take_spare = False
        self.tests_connection_limit = sharing.full_since_ns != 0
        if self.tests_connection_limit and self.node.has_working_socket():
            # Allow this connect only half of the timeout. If it fails, the other half is left for waiting to
            # borrow the working socket.
            self.reply_deadline_ns = now + self.node_timeout_ns // 2
            self.connect_deadline_ns = min(self.connect_deadline_ns or NEVER, self.reply_deadline_ns)
        self.state = RESOLVING
        return False

    def is_optional_connect(self) -> bool:
        """Return whether this connection only tests if the node accepts connections again, while another
        connection to it works.
        """
        return self.tests_connection_limit and self.reply_deadline_ns > 0

    def take_spare(self, now: int, ahead: int) -> bool:
        """Take over a spare socket, unless the ``ahead`` earlier waiters need them all. Return True
        on success.
        """
        raise NotImplementedError

    def handle_rejection(self, cause: str, current: Request | None = None) -> None:
        """Handle a connection that the node rejected without executing any of its commands."""
        raise NotImplementedError

    def _is_rejection(self, cause: str) -> bool:
        """Return whether a connect error indicates the server's connection limit. With TLS, the server just
        disconnects without an error message.
        """
        sharing = self.node.sharing
        has_others = bool(sharing.users - {self} or sharing.spares)
        return MAX_CLIENTS_ERROR in cause or (
            has_others and any(text in cause for text in _DISCONNECT_MESSAGES)
        )

    def can_advance(self) -> bool:
        """Return whether the current connect step has finished, so that the next one can start."""
        if self.state == RESOLVING:
            step = self._connect_attempt or self._lookup
            return step is None or step.done
        return bool(self._ready_events(self.poll_events()))

    def _ready_events(self, wanted: int) -> int:
        if (fd := self.fd) == -1:
            return 0
        poll = greenlets.blocking_poll()
        poll.register(fd, wanted)
        return dict(poll.poll(0)).get(fd, 0)

    def next_timer_ns(self) -> int:
        """Return when to continue even without a poll event, or NEVER if no timer is set."""
        if self.state >= HANDSHAKE:
            return NEVER
        times_ns = (
            self.connect_deadline_ns,
            self.connect_retry_ns,
            self._next_address_ns,
            self._lookup_deadline_ns,
        )
        return min(filter(None, times_ns), default=NEVER)

    def _start_connect(self, now: int) -> None:
        """Start connecting, unless another connection is already probing the node. In that
        case, wait for it.
        """
        node = self.node
        if self._tests_reachability or node.try_claim_connect(now):
            self._tests_reachability = True
            self._addresses_tried = 0
            self._next_address(now, "the server has no address")
        elif node.is_backing_off(now):
            # The probing connection has failed. Do not count the same failure against the node twice.
            self.is_failure_ignored = True
            self.end(node.cause)
        else:
            self.state = CONNECTING
            self.connect_retry_ns = now + _CONNECT_RETRY_NS

    def _next_address(self, now: int, cause: str) -> None:
        """Connect to the next resolved address. If none is left, fail with the last address's error."""
        self.state = CONNECTING
        self.connect_retry_ns = self._next_address_ns = 0
        count = len(self._addresses)
        is_patched = socket.SocketType is not _socket.socket  # gevent replaces the socket type
        socket_type = socket.SocketType if is_patched else _PooledSocket
        while self._addresses_tried < count:
            family, address = self._addresses[(self.address_index + self._addresses_tried) % count]
            self._addresses_tried += 1
            self.close_socket()
            try:
                self.owned_sockets.extend(map(socket_type, (family,), (socket.SOCK_STREAM,), strict=False))
                sock = self.sock = self.owned_sockets[0]
                self._identity = descriptors.identity(sock.fileno())
                self.fd = sock.fileno()
                sock.setblocking(False)
                if family != AF_UNIX:
                    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    enable_keepalive(sock)
                error = sock.connect_ex(address)
            except (OSError, ValueError) as exception:
                cause = error_message(exception)
                continue
            if error == 0:
                self._finish_connect(now)
                return
            if error in CONNECTING_ERRORS:
                left = count - self._addresses_tried
                # Split the remaining time among the addresses, so that an unresponsive one cannot use it all.
                if left:
                    end_ns = min(self.opened_ns + self.node_timeout_ns, self.connect_deadline_ns or NEVER)
                    self._next_address_ns = now + max(0, end_ns - now) // (left + 1)
                return
            if error in _WOULD_BLOCK_ERRNOS and family == AF_UNIX:  # the server's listen backlog is full
                self.close_socket()
                self.connect_retry_ns = now + _CONNECT_RETRY_NS
                return
            cause = strerror(error)
        self.end(cause)

    def _finish_connect(self, now: int) -> None:
        assert self.sock is not None
        error = self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if not error and self.sock.family != AF_UNIX:
            try:
                if is_self_connected(self.sock):
                    error = errno.ECONNREFUSED
            except OSError as exception:  # the connection was accepted, and reset at once
                error = exception.errno or errno.ECONNRESET
        if error:
            self._next_address(now, strerror(error))
        else:
            self._next_address_ns = 0
            self.address_index = self.node.first_address = (
                self.address_index + self._addresses_tried - 1
            ) % len(self._addresses)
            self._note_opened(self._addresses[self.address_index])
            self.start_handshake()

    def _connect_with_client(self, connector: ClientConnector, address: Address) -> None:
        """Connect with the client's own connection class, which does the handshake, and take
        over its socket.
        """
        attempt = self._connect_attempt
        if attempt is None:
            attempt = self._connect_attempt = connector.begin(address[1])
        if attempt.done and self._is_rejection(attempt.cause):
            self.handle_rejection(attempt.cause)
        elif attempt.done and attempt.socket is None:
            self.end(attempt.cause)
        elif attempt.done:
            # Restart the clock, so that a slow connect does not make later replies look overdue.
            self.opened_ns = self.created_ns = now_ns()
            self.sock = attempt.socket
            self._identity = descriptors.identity(attempt.socket.fileno())
            self.fd = attempt.socket.fileno()
            self._note_opened(address)
            self.start_handshake()

    def _note_opened(self, address: Address) -> None:
        peer = ""
        if isinstance(address[1], tuple):
            host, port = address[1][:2]
            peer = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self._logged_as = process.generation, peer
        connection_log.note(self.node.config, peer, None)

    def start_handshake(self) -> None:
        """Start the handshake once the socket is open."""
        raise NotImplementedError

    def poll_events(self) -> int:
        """Return the poll events to wait for while connecting."""
        return 0 if self.state != CONNECTING or self.connect_retry_ns else select.POLLOUT

    # ---- ending ----

    def end(self, cause: str, state: int = DEAD) -> None:
        """Record that the connection has ended, and why. The pool cleans it up."""
        self.cause = cause
        self.is_in_sync = False
        self.state = state
        self.node.sharing.forget(self)

    def was_closed_by_application(self) -> bool:
        """Return whether the application has closed the descriptor, whose number may since have been
        reused.
        """
        return self.fd != -1 and descriptors.identity(self.fd) != self._identity

    def is_live(self) -> bool:
        """Return whether the server has kept the connection open. Reads no data, so any thread may call
        it.
        """
        events = self._ready_events(select.POLLIN | getattr(select, "POLLRDHUP", 0))
        # On Windows, EOF looks like readable data.
        return not events or (events == select.POLLIN and not WINDOWS)

    def reset_on_close(self) -> None:
        """Make closing the socket send a TCP reset, which discards any undelivered data."""
        if self.sock is not None and not self.was_closed_by_application():
            with suppress(OSError):
                self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)

    def close_socket(self) -> None:
        """Close the socket, or only detach it if the application has already closed its descriptor."""
        if self.polled[0] != -1:
            self.conn_set.unregister(self)  # type: ignore[arg-type]
        owns_fd = not self.was_closed_by_application()
        if self._connect_attempt is not None:
            self._connect_attempt.drop(owns_fd)
        for sock in self.owned_sockets:
            if owns_fd:
                sock.close()
            else:
                sock.detach()
        self.owned_sockets.clear()
        self.sock = None
        self.fd = -1


def enable_keepalive(sock: socket.SocketType) -> None:
    """Enable TCP keepalive, to detect a dead peer or a connection that a firewall or NAT has dropped."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _KEEPALIVE_OPTIONS:
        sock.setsockopt(socket.IPPROTO_TCP, option, value)


def is_self_connected(sock: socket.SocketType) -> bool:
    """Return whether the socket is connected to itself. This happens if no server listens and the socket's
    local port equals the target port. Such a socket is set to close with a reset, so that a server can use
    the port at once.
    """
    if sock.getsockname() != sock.getpeername():
        return False
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)
    return True


def error_message(exception: Exception) -> str:
    """Return the operating system's error message for a failed socket call."""
    if isinstance(exception, OSError) and exception.errno:
        return strerror(exception.errno, exception.strerror)
    return str(exception)
