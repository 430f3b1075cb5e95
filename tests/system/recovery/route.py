"""The network between one process and one server. It forwards any protocol, and records each connection."""

from __future__ import annotations

import asyncio
import socket
import struct
import threading
import time
from collections import deque
from contextlib import suppress
from pathlib import Path

from tests.support.ports import ports

SYN_SENT = "02"  # the state's code in /proc/net/tcp
END, RESET = "end", "reset"


class Endpoint(asyncio.Protocol):
    """One socket of a `Connection`."""

    def __init__(self, route, connection):
        self.route, self.connection = route, connection
        self.transport = None
        self.other = None
        self.unsent = deque()  # what this end has read: bytes, then END or RESET
        self.has_forwarded_eof = False

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.enqueue(data)

    def eof_received(self):
        self.enqueue(END)
        return True  # stay half-open until the other side closes too

    def connection_lost(self, error):
        if error is not None:
            self.enqueue(RESET)

    def enqueue(self, item):
        self.connection.record(self, item)
        self.unsent.append(item)
        self.route.loop.call_later(self.route.latency, self.forward)

    def forward(self):
        if self.connection.is_lost or self.other.transport is None:
            return
        while self.unsent and not self.other.transport.is_closing():
            item = self.unsent.popleft()
            if item is RESET:
                self.other.reset()
            elif item is END:
                self.forward_eof()
            else:
                self.other.transport.write(item)

    def forward_eof(self):
        self.has_forwarded_eof = True
        with suppress(OSError):  # the other side has just reset the connection
            self.other.transport.write_eof()
        if self.other.has_forwarded_eof:
            self.transport.close()
            self.other.transport.close()

    def reset(self):
        if self.transport is not None and not self.transport.is_closing():
            linger = struct.pack("ii", 1, 0)
            self.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
            self.transport.abort()


class ClientEndpoint(Endpoint):
    def connection_made(self, transport):
        super().connection_made(transport)
        self.route.admit(self.connection)

    def connection_lost(self, error):
        self.connection.record(self, RESET)
        super().connection_lost(error)


class ServerEndpoint(Endpoint):
    def forward(self):
        if not self.route.withholds_replies:
            super().forward()


class Connection:
    """A forwarded connection. Its timestamps come from ``time.monotonic()``.

    Attributes:
        opened, closed: when it was accepted, and when either side began to close it.
        is_admitted: whether it was passed on to the server.
        is_lost: whether it drops all data, although it looks open.
        unanswered: when the client first sent data after the connection was lost.
    """

    def __init__(self, route):
        self.opened, self.closed, self.unanswered = time.monotonic(), None, None
        self.is_admitted = self.is_lost = False
        self.client, self.server = ClientEndpoint(route, self), ServerEndpoint(route, self)
        self.client.other, self.server.other = self.server, self.client

    def record(self, end, item):
        if self.is_lost and end is self.server:
            return
        if item is END or item is RESET:
            self.closed = self.closed or time.monotonic()
        elif self.is_lost:
            self.unanswered = self.unanswered or time.monotonic()


class Route:
    """A context manager that listens on ``host`` and forwards to a port of 127.0.0.1.

    Attributes:
        target: the server's port, for new connections.
        latency: the seconds by which data is delayed in each direction.
        connections: all connections accepted so far.
        unanswered_connect: when a client first tried to connect after `blackhole`.
        hang_ups: how many of the next connections are closed at once.
    """

    def __init__(self, target, host="127.0.0.1", port=None):
        self.target, self.host = target, host
        self.latency = 0.002
        self.withholds_replies = False
        self.connections = []
        self.unanswered_connect = None
        self.hang_ups = 0
        self._limit = self._refuse = None
        self._blockers = []
        self._listener = self._listen([port] if port else ports)
        self.port = self._listener.getsockname()[1]
        self.loop = asyncio.new_event_loop()
        self._tasks = set()
        self._server = self.loop.run_until_complete(
            self.loop.create_server(self._accept, sock=self._listener)
        )
        self._thread = threading.Thread(target=self.loop.run_forever, name=f"route {self.port}", daemon=True)
        self._thread.start()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        async def close():
            self._server.close()
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            await asyncio.sleep(0.01)  # for connections that are just being accepted
            self._reset()

        asyncio.run_coroutine_threadsafe(close(), self.loop).result()
        self._call(lambda: None)  # the sockets close in the next iteration
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()
        for blocker in self._blockers:
            blocker.close()

    @property
    def working(self):
        """The connections that reach the server."""
        return [
            connection
            for connection in self.connections
            if connection.is_admitted and not connection.is_lost and not connection.closed
        ]

    def reset(self):
        """Reset all connections."""
        self._call(self._reset)

    def close_connections(self):
        """Close all connections gracefully."""

        def close():
            for connection in self.working:
                for end in (connection.client, connection.server):
                    if end.transport is not None:
                        end.transport.close()

        self._call(close)
        self._call(lambda: None)  # the sockets close in the next iteration

    def drop_silently(self):
        """Drop all data of the present connections from now on, and tell neither side."""

        def drop_silently():
            for connection in self.working:
                connection.is_lost = True

        self._call(drop_silently)

    def refuse_connects(self):
        """Refuse all connects from now on."""
        self._call(self._server.close)

    def blackhole(self):
        """Stop responding, even to connects, by filling the port's listen backlog."""
        self._blockers.append(self._listener.dup())  # the duplicate keeps the port bound
        self.refuse_connects()
        self.drop_silently()
        self._blockers[0].listen(0)
        self._blockers.append(socket.socket())
        self._blockers[1].setblocking(False)
        self._blockers[1].connect_ex((self.host, self.port))
        self._call(self._look_for_connects)

    def limit(self, free_slots, refuse):
        """Admit only ``free_slots`` more connections than now, and call ``refuse(transport)`` for
        the others.
        """
        self._limit, self._refuse = len(self.working) + free_slots, refuse

    def lift_limit(self):
        """Admit all connections, also those that were left waiting."""

        def lift():
            self._limit = None
            for connection in self.connections:
                if not connection.is_admitted and not connection.client.transport.is_closing():
                    self.admit(connection)

        self._call(lift)

    def withhold_replies(self, is_on):
        """Start or stop holding back the server's replies."""

        def change():
            self.withholds_replies = is_on
            for connection in self.connections:
                connection.server.forward()

        self._call(change)

    @property
    def has_withheld_reply(self):
        return any(connection.server.unsent for connection in self.working)

    def _listen(self, candidates):
        for port in candidates:
            try:
                return socket.create_server((self.host, port), backlog=128)
            except OSError:
                continue
        raise OSError(f"no port is free on {self.host}")

    def _call(self, function):
        async def call():
            function()

        asyncio.run_coroutine_threadsafe(call(), self.loop).result()

    # The methods below run in the route's thread.

    def _accept(self):
        return Connection(self).client

    def admit(self, connection):
        if connection not in self.connections:
            self.connections.append(connection)
        if self.hang_ups:
            self.hang_ups -= 1
            connection.client.transport.close()
            return
        if self._limit is not None and len(self.working) >= self._limit:
            self._refuse(connection.client.transport)
            return
        connection.is_admitted = True
        task = self.loop.create_task(self._connect(connection))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _connect(self, connection):
        try:
            await self.loop.create_connection(lambda: connection.server, "127.0.0.1", self.target)
        except OSError:
            connection.client.reset()
        else:
            connection.client.forward()

    def _reset(self):
        for connection in self.connections:
            connection.client.reset()
            connection.server.reset()

    def _look_for_connects(self):
        address = f"{struct.unpack('=I', socket.inet_aton(self.host))[0]:08X}:{self.port:04X}"
        if f" {address} {SYN_SENT} " in Path("/proc/net/tcp").read_text():
            self.unanswered_connect = time.monotonic()
        else:
            self.loop.call_later(0.2, self._look_for_connects)
