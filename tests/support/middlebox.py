"""A TCP forwarder that simulates network devices: an address that moves to another server, and a NAT or
firewall that forgets idle connections.
"""

from __future__ import annotations

import selectors
import socket
import threading
import time
from types import TracebackType
from typing import Self

from .clients import HasAddress
from .ports import ports
from .proxy import close_with_reset
from .socket_options import disable_nagle

__all__ = ["Middlebox"]


class Middlebox:
    """Forwards bytes. Each connection stays with the server to which it was opened.

    Args:
        target: the server for new connections; may be changed at any time.

    Attributes:
        url: its address; ``host`` and ``port`` are the parts.
        accepted: the time at which each connection was accepted, by ``time.monotonic()``.
    """

    def __init__(self, target: HasAddress) -> None:
        self.target = target
        self.accepted: list[float] = []
        self.host = "127.0.0.1"
        self._selector = selectors.DefaultSelector()
        self._ends: dict[socket.socket, socket.socket] = {}
        self._forgotten: dict[socket.socket, bool] = {}  # value: whether data resets the connection
        self._lock = threading.Lock()
        self._listener = self._listen()
        self.port: int = self._listener.getsockname()[1]
        self.url = f"redis://{self.host}:{self.port}"
        self._stop_reader, self._stop_writer = socket.socketpair()
        for end in (self._listener, self._stop_reader):
            self._selector.register(end, selectors.EVENT_READ)
        self._thread = threading.Thread(target=self._run, name=f"middle {self.port}", daemon=True)
        self._thread.start()

    def _listen(self) -> socket.socket:
        for port in ports:
            try:
                return socket.create_server((self.host, port), backlog=128)
            except OSError:
                continue
        raise OSError("no port is left")

    def forget(self, reset: bool = False) -> int:
        """Stop forwarding on all open connections, but keep them open.

        Args:
            reset: whether a connection is reset when data arrives on it.

        Returns:
            The number of these connections.
        """
        with self._lock:
            for client, server in self._ends.items():
                if client.getsockname()[1] == self.port:
                    self._forgotten[client] = self._forgotten[server] = reset
            return sum(client in self._forgotten for client in self._ends) // 2

    def close(self) -> None:
        """End all connections."""
        self._stop_writer.close()
        self._thread.join()
        for end in (*self._ends, self._listener, self._stop_reader):
            end.close()
        self._selector.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _run(self) -> None:
        while True:
            for key, _ in self._selector.select():
                if key.fileobj is self._stop_reader:
                    return
                with self._lock:
                    if key.fileobj is self._listener:
                        self._accept()
                    elif key.fileobj in self._ends:
                        assert isinstance(key.fileobj, socket.socket)
                        self._forward(key.fileobj)

    def _accept(self) -> None:
        client, _ = self._listener.accept()
        self.accepted.append(time.monotonic())
        try:
            server = socket.create_connection((self.target.host, self.target.port), 1)
        except OSError:
            close_with_reset(client)
            return
        for end, other in ((client, server), (server, client)):
            disable_nagle(end)
            self._ends[end] = other
            self._selector.register(end, selectors.EVENT_READ)

    def _forward(self, end: socket.socket) -> None:
        try:
            data = end.recv(65536)
        except OSError:
            data = b""
        other = self._ends[end]
        if data and end in self._forgotten:
            if self._forgotten[end]:
                self._end(end, other)
            return
        try:
            is_from_client = end.getsockname()[1] == self.port
            other.sendall(self._rewrite_request(end, data) if is_from_client else data)
        except OSError:
            data = b""
        if not data:
            self._end(end, other)

    def _rewrite_request(self, client: socket.socket, data: bytes) -> bytes:
        """Return the bytes to forward to the server. A subclass may rewrite them."""
        return data

    def _end(self, *ends: socket.socket) -> None:
        for end in ends:
            self._selector.unregister(end)
            self._ends.pop(end)
            if self._forgotten.pop(end, False):
                close_with_reset(end)
            else:
                end.close()
