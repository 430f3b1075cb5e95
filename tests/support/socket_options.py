"""Socket options for the connections of test servers and proxies."""

from __future__ import annotations

import errno
import socket
import struct


def disable_nagle(connection: socket.socket) -> None:
    _set_option(connection, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def reset_on_close(connection: socket.socket) -> None:
    _set_option(connection, socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def _set_option(connection: socket.socket, level: int, option: int, value: int | bytes) -> None:
    try:
        connection.setsockopt(level, option, value)
    except OSError as error:
        if error.errno != errno.EINVAL:  # macOS rejects options once the peer has reset the connection
            raise
