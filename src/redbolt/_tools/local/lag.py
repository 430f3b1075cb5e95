"""Delays what a primary sends to its replicas, so that a failover can lose writes."""

from __future__ import annotations

import selectors
import socket
import time
from collections import deque
from contextlib import ExitStack, suppress

from redbolt._base.background import ForegroundThread
from redbolt._tools.local.clients import send_command
from redbolt._tools.local.node import LocalNode

__all__ = ["Relay", "connect_through_relays"]

_CHUNK_BYTES = 65536


class Relay:
    """A thread that forwards one replica's connection. When either side ends, the delayed data is lost.

    Attributes:
        lag: seconds for which the primary's data is delayed.
    """

    def __init__(self, primary: socket.socket, replica: socket.socket) -> None:
        self.lag = 0.0
        self._primary = primary
        self._replica = replica
        for connection in primary, replica:
            connection.settimeout(None)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._thread = ForegroundThread(self._run, "redbolt-local-relay")
        self._thread.start()

    def close(self) -> None:
        """End the connection and the thread. In a forked child, which has no such thread, do nothing."""
        if self._thread.is_alive():
            self._disconnect()
            self._thread.join()

    def _disconnect(self) -> None:
        for connection in self._primary, self._replica:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def _run(self) -> None:
        with suppress(OSError):
            self._forward()
        self._disconnect()

    def _forward(self) -> None:
        delayed: deque[tuple[float, bytes]] = deque()
        with selectors.DefaultSelector() as selector:
            selector.register(self._primary, selectors.EVENT_READ, self._primary)
            selector.register(self._replica, selectors.EVENT_READ, self._replica)
            while True:
                for key, _ in selector.select(delayed[0][0] - time.monotonic() if delayed else None):
                    if not (data := key.data.recv(_CHUNK_BYTES)):
                        return
                    if key.data is self._primary:
                        delayed.append((time.monotonic() + self.lag, data))
                    else:
                        self._primary.sendall(data)
                while delayed and delayed[0][0] <= time.monotonic():
                    self._replica.sendall(delayed.popleft()[1])


def connect_through_relays(
    primary: LocalNode, replicas: list[LocalNode], stack: ExitStack, timeout: float
) -> list[Relay]:
    """Restart an empty primary, and make each replica follow it through a relay, which ``stack`` closes.

    Sentinel reconfigures a replica that follows another address. So the relays accept their connections on
    the primary's own port, while it is down.
    """
    address = primary.host, primary.port
    primary.kill()
    with socket.create_server(address) as listener:
        listener.settimeout(timeout)
        for replica in replicas:
            send_command(replica, "REPLICAOF", *address)
        accepted = [stack.enter_context(listener.accept()[0]) for _ in replicas]
    primary.start()

    relays = []
    for connection in accepted:
        relay = Relay(stack.enter_context(socket.create_connection(address, timeout)), connection)
        stack.callback(relay.close)
        relays.append(relay)
    return relays
