"""Counts the round trips that a caller waits for, in any protocol over TCP.

    with Network() as network:
        port = network.port_for(server.host, server.port)  # the client connects to 127.0.0.1:port
        with network.counting() as count:
            ...
        assert count.round_trips == 2

The network has a virtual time, whose unit is a round trip. A reply is due one unit after its request, and a
new connection takes one more. The time advances only if a reply is held back and all threads of the clients
are asleep. So requests to several servers at once count as one, a request whose reply nobody awaits counts
as none, and the speed of the machine makes no difference.
"""

from __future__ import annotations

import selectors
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from .socket_options import disable_nagle

__all__ = ["Count", "Network"]

_TICK = 0.001  # seconds between two checks of the thread states
# A thread also sleeps while it waits for the GIL, so one check is not enough. Only Linux exposes thread
# states.
_IDLE_TICKS = 6 if Path("/proc/self/task").exists() else 50
_UNANSWERED_TICKS = 200  # some data has no reply, such as the end of a TLS handshake


@dataclass
class Count:
    """The result of `Network.counting`. ``sent`` lists each request as (round trip number, first bytes)."""

    round_trips: int = 0
    sent: list[tuple[int, bytes]] = field(default_factory=list)


@dataclass(eq=False)
class _Connection:
    client: socket.socket
    server: socket.socket
    established: int
    due: int = 0  # when the reply to the latest request arrives
    is_unanswered: bool = False
    held: list[bytes] = field(default_factory=list)  # an empty part is the end of the stream


class Network(ExitStack):
    """Proxies on loopback that share a virtual time. Outside `counting`, they forward all data at once."""

    def __init__(self) -> None:
        super().__init__()
        self._selector = self.enter_context(selectors.DefaultSelector())
        self._mutex = threading.Lock()
        self._connections: list[_Connection] = []
        self._count: Count | None = None
        self._processes: tuple[int | str, ...] = ()
        self._now = 0
        self._idle_ticks = 0
        self._is_open = True
        self._thread = threading.Thread(target=self._run, name="network", daemon=True)
        self._thread.start()
        self.callback(self._stop)

    def port_for(self, host: str, port: int) -> int:
        """Open a port of 127.0.0.1 that leads to a server."""
        listener = socket.create_server(("127.0.0.1", 0))
        with self._mutex:
            self._selector.register(listener, selectors.EVENT_READ, partial(self._accept, (host, port)))
        return int(listener.getsockname()[1])

    @contextmanager
    def counting(self, *pids: int) -> Iterator[Count]:
        """Count the round trips that the block waits for. If it sleeps, other threads' traffic counts too.

        Args:
            pids: other processes that make the calls, while the block waits for them.
        """
        count = Count()
        with self._mutex:
            self._now = self._idle_ticks = 0
            for connection in self._connections:
                connection.established = connection.due = 0
                connection.is_unanswered = False
            self._processes = ("self", *pids)
            self._count = count
        try:
            yield count
        finally:
            count.round_trips = self._now
            self._count = None

    def _stop(self) -> None:
        self._is_open = False
        self._thread.join()
        for connection in list(self._connections):
            self._close(connection)
        for key in list(self._selector.get_map().values()):
            assert isinstance(key.fileobj, socket.socket)
            key.fileobj.close()

    def _run(self) -> None:
        while self._is_open:
            events = self._selector.select(_TICK)
            is_idle = not events and self._count is not None and not self._has_running_thread()
            with self._mutex:
                for key, _ in events:
                    if self._selector.get_map().get(key.fd) == key:  # an earlier callback may have closed it
                        key.data(key.fileobj)
                self._idle_ticks = self._idle_ticks + 1 if is_idle else 0
                self._advance()
                for connection in list(self._connections):
                    self._deliver(connection)

    def _has_running_thread(self) -> bool:
        own_id = str(threading.get_native_id())
        for process in self._processes:
            with suppress(OSError):  # a thread has ended
                for thread in Path(f"/proc/{process}/task").iterdir():
                    state = (thread / "stat").read_bytes().rpartition(b")")[2].split()[0]
                    if thread.name != own_id and state not in b"SZ":
                        return True
        return False

    def _advance(self) -> None:
        expects_reply = any(each.is_unanswered for each in self._connections)
        due = [each.due for each in self._connections if each.held]
        if due and self._idle_ticks >= (_UNANSWERED_TICKS if expects_reply else _IDLE_TICKS):
            self._now = max(self._now, min(due))
            self._idle_ticks = 0

    def _accept(self, address: tuple[str, int], listener: socket.socket) -> None:
        client, _ = listener.accept()
        try:
            server = socket.create_connection(address)
        except OSError:
            client.close()
            return

        # A server greeting, such as MySQL's, arrives one round trip after the connection is established.
        connection = _Connection(client, server, established=self._now + 1, due=self._now + 2)
        self._connections.append(connection)
        for end, read in (client, self._read_request), (server, self._read_reply):
            disable_nagle(end)
            self._selector.register(end, selectors.EVENT_READ, partial(read, connection))

    def _read_request(self, connection: _Connection, client: socket.socket) -> None:
        data = _receive(client)
        if not data:
            self._close(connection)
            return

        connection.due = max(self._now, connection.established) + 1
        connection.is_unanswered = True
        if count := self._count:
            count.sent.append((connection.due, data[:100]))
        with suppress(OSError):  # the next read tells that the server is gone
            connection.server.sendall(data)

    def _read_reply(self, connection: _Connection, server: socket.socket) -> None:
        data = _receive(server)
        connection.is_unanswered = False
        connection.held.append(data)
        if not data:
            self._selector.unregister(server)

    def _deliver(self, connection: _Connection) -> None:
        if not connection.held or (self._count and connection.due > self._now):
            return

        parts, connection.held = connection.held, []
        with suppress(OSError):
            connection.client.sendall(b"".join(parts))
        if not parts[-1]:
            self._close(connection)

    def _close(self, connection: _Connection) -> None:
        self._connections.remove(connection)
        for end in connection.client, connection.server:
            with suppress(KeyError):
                self._selector.unregister(end)
            end.close()


def _receive(end: socket.socket) -> bytes:
    try:
        return end.recv(65536)
    except OSError:
        return b""
