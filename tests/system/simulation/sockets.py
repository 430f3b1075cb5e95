"""The client's end of the simulated network: what replaces `socket` and `select` in the library."""

from __future__ import annotations

import errno
import select
import socket
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from operator import itemgetter
from typing import Any

from .world import MS, Server, World

__all__ = ["Poll", "Socket", "sockets"]


class Socket:
    """The client's end of a connection to one of the servers."""

    def __init__(self, world: World, family: int) -> None:
        self.world, self.family = world, family
        self.fd = world.new_fd()
        self.tracks = False
        self.port = 0
        self.closed_ns = 0  # when the client closed the socket; 0 until then
        self.given_up_ns = 0  # when the client last closed or shut down the socket; 0 until then
        self.channels: set[bytes] = set()
        self._server: Server | None = None
        self._open = False
        self._error = 0
        self._inbox: deque[bytes] = deque()
        self._ended = self._finished = False
        self._last_up = self._last_down = 0
        self._resets_on_close = False
        self._stalled: deque[Callable[[], object]] | None = None  # the messages that a stall holds back
        self.is_lost = False
        self.bytes_down = 0  # sent by the server
        self._reads = [(0, 0)]  # (total bytes read, time) for each read before the shutdown or close
        world.sockets[self.fd] = self

    # ---- called by the library ----

    def fileno(self) -> int:
        return self.fd

    def setblocking(self, flag: bool) -> None:
        pass

    def setsockopt(self, level: int, option: int, value: object) -> None:
        self._resets_on_close |= (level, option) == (socket.SOL_SOCKET, socket.SO_LINGER)

    def getsockname(self) -> tuple[str, int]:
        return "127.0.0.1", self.fd

    def getpeername(self) -> tuple[str, int]:
        return "127.0.0.1", 0

    def getsockopt(self, *option: int) -> int:
        error, self._error = self._error, 0
        return error

    def connect_ex(self, address: tuple[str, int]) -> int:
        self.port = address[1]
        server = self._server = self.world.servers[self.port]
        self.world.at(self.world.now + server.up_ns(), lambda: server.transmit(self._reach_server))
        return errno.EINPROGRESS

    def _reach_server(self) -> None:
        server = self._server
        assert server is not None
        is_rejected = server.is_full
        if server.up and not self.closed_ns and not is_rejected:
            server.connections[self] = None
        was_up = server.up

        def finish_connect() -> None:
            if was_up:
                self._open = True
                if is_rejected:
                    self.send_down(b"-ERR max number of clients reached\r\n")
                    self.world.at(self._last_down, lambda: self._transmit(self._receive_eof))
            else:
                self._error = errno.ECONNREFUSED
                self._ended = True
            self._mark_ready()

        self.world.at(self.world.now + server.down_ns(), lambda: server.transmit(finish_connect))

    def send(self, data: bytes | bytearray, flags: int = 0) -> int:
        if self._error or self._ended or self.closed_ns:
            raise BrokenPipeError(errno.EPIPE, "Broken pipe")
        server, world = self._server, self.world
        assert server is not None
        payload, sent_ns = bytes(data), world.now
        if self.is_lost:
            world.dropped += payload
        self._last_up = max(self._last_up, world.now + server.up_ns() + world.added_latency_ns[self.port])
        world.at(self._last_up, partial(self._transmit, partial(server.arrive, self, payload, sent_ns)))
        return len(data)

    def recv(self, size: int) -> bytes:
        if self._inbox:
            data = self._inbox.popleft()
            if len(data) > size:
                self._inbox.appendleft(data[size:])
            if not self.given_up_ns:
                self._reads.append((self._reads[-1][0] + min(len(data), size), self.world.now))
            return data[:size]
        if self._error:
            raise ConnectionResetError(self._error, "Connection reset by peer")
        if self._ended:
            return b""
        raise BlockingIOError

    def shutdown(self, how: int) -> None:
        """The server receives the end of the stream after all sent data, and then closes its side."""
        if self._finished or self._server is None:
            raise OSError(errno.ENOTCONN, "not connected")
        self._finished = True
        self.given_up_ns = self.world.now
        server, world = self._server, self.world
        self._last_up = max(self._last_up, world.now + server.up_ns())

        def end() -> None:
            if self in server.connections and not server.paused:
                server.connections.pop(self, None)
                self.world.at(max(self._last_down, world.now + server.down_ns()), self._receive_eof)
            elif server.paused:
                world.at(world.now + 10 * MS, end)

        world.at(self._last_up, lambda: self._transmit(end))

    def close(self) -> None:
        """The server still executes data on its way, unless the socket has unread input or is reset."""
        if self.closed_ns:
            return
        self.closed_ns = self.given_up_ns = self.world.now
        server = self._server
        self.world.sockets.pop(self.fd, None)
        if server is None or self.is_lost:
            return
        if self._inbox or self._resets_on_close:
            server.connections.pop(self, None)
        if self.channels:
            self.world.at(self.world.now + server.up_ns(), lambda: server.transmit(self.channels.clear))

    def detach(self) -> int:
        """Called if the descriptor belongs to another file, which happens if a watchdog outlives
        the world.
        """
        self.close()
        return self.fd

    # ---- called by the server ----

    def send_down(self, data: bytes) -> None:
        server, world = self._server, self.world
        assert server is not None
        if not data or self.closed_ns:
            return
        self.bytes_down += len(data)
        self._last_down = max(
            self._last_down, world.now + server.down_ns() + world.added_latency_ns[self.port]
        )

        def deliver() -> None:
            if not self._ended and not self._error:
                self._inbox.append(data)
                self._mark_ready()

        world.at(self._last_down, partial(self._transmit, deliver))

    def was_read_before(self, offset: int, when_ns: int) -> bool:
        """Whether the client had read the reply that begins at this offset before that time."""
        first = bisect_right(self._reads, offset, key=itemgetter(0))
        return first < len(self._reads) and self._reads[first][1] < when_ns

    def reset_by_server(self) -> None:
        """Reset the connection at once, before data that is still on its way to the client."""
        if not self._ended and not self.is_lost:
            self._error = errno.ECONNRESET
            self._mark_ready()

    def _receive_eof(self) -> None:
        if not self.is_lost:
            self._ended = True
            self._mark_ready()

    # ---- the network ----

    def lose(self) -> None:
        """Silently drop all messages from now on, including those in flight."""
        self.is_lost = True

    def stall(self) -> None:
        """Hold back the messages of this connection only, in both directions, until `resume` is called."""
        if self._stalled is None:
            self._stalled = deque()

    def resume(self, resets: bool) -> None:
        """End a stall: deliver the messages that were held back, or drop them and reset the connection."""
        assert self._server is not None
        held, self._stalled = self._stalled or (), None
        if resets:
            self._server.connections.pop(self, None)
            self.reset_by_server()
        else:
            for call in held:
                self._transmit(call)

    def _transmit(self, call: Callable[[], object]) -> None:
        assert self._server is not None
        if self._stalled is not None:
            self._stalled.append(call)
        elif self._server.is_partitioned:
            self._server.transmit(lambda: self.is_lost or call())
        elif not self.is_lost:
            call()

    # ---- polls ----

    def events(self) -> int:
        """The events that a poll reports for this socket."""
        found = 0
        if self._inbox or self._ended or self._error:
            found |= select.POLLIN
        if self._open or self._ended or self._error:
            found |= select.POLLOUT
        return found

    def _mark_ready(self) -> None:
        if not self.closed_ns:
            self.world.ready.add(self.fd)
            if self.fd in self.world.watched:
                self.world.wake_watchdog()


class Poll:
    """Replaces ``select.poll()`` for these sockets. It never waits."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._wanted: dict[int, int] = {}

    def register(self, fd: int, events: int = select.POLLIN) -> None:
        self._wanted[fd] = events

    def unregister(self, fd: int) -> None:
        del self._wanted[fd]

    def poll(self, timeout: int | None = None) -> list[tuple[int, int]]:
        found = []
        for fd, wanted in self._wanted.items():
            sock = self._world.sockets.get(fd)
            events = sock.events() & wanted if sock is not None else 0
            if events:
                found.append((fd, events))
        return found


class _Module:
    """A module with some names replaced."""

    def __init__(self, module: Any, **names: Any) -> None:
        self.__dict__.update(vars(module))
        self.__dict__.update(names)


def sockets(world: World) -> Iterator[tuple[str, _Module]]:
    """The replacements for the modules `socket` and `select`."""
    yield "socket", _Module(socket, SocketType=lambda family, kind: Socket(world, family))
    yield "select", _Module(select, poll=lambda: Poll(world))
