"""Detects a TLS connection to a port without TLS.

A server without TLS does not reply to the handshake, because it waits for the end of a line.
"""

from __future__ import annotations

import socket
from functools import partial
from typing import Any

from redis.exceptions import ConnectionError

__all__ = ["with_plaintext_detection"]

# The timeout of the first TLS handshake, in seconds. If it expires, the port is probed for a plaintext
# server.
_FIRST_HANDSHAKE_TIMEOUT = 0.15
_known_tls_addresses: set[tuple[str, int]] = set()


def with_plaintext_detection(connection: Any) -> Any:
    """Make a TLS connection object detect a port without TLS when it connects, and return the object."""
    address: Any = getattr(connection, "host", None), getattr(connection, "port", None)
    if None not in address and address not in _known_tls_addresses:
        connection.connect = partial(_connect, connection, address)
    return connection


def _connect(connection: Any, address: tuple[str, int]) -> None:
    del connection.connect  # remove the instance override that `with_plaintext_detection` installed
    # Shorten both timeouts: the redis-py version determines which one applies to the handshake.
    timeouts = connection.socket_timeout, connection.socket_connect_timeout
    connection.socket_timeout, connection.socket_connect_timeout = (
        min(timeout or _FIRST_HANDSHAKE_TIMEOUT, _FIRST_HANDSHAKE_TIMEOUT) for timeout in timeouts
    )
    try:
        connection.connect()
    except Exception as error:
        if "imeout" not in type(error).__name__ and "WRONG_VERSION_NUMBER" not in str(error):
            raise
        is_plaintext = _is_plaintext_port(address)
    else:
        _known_tls_addresses.add(address)
        return
    finally:
        connection.socket_timeout, connection.socket_connect_timeout = timeouts
    if is_plaintext:  # use OpenSSL's error code, so that this is classified as a configuration error
        raise ConnectionError(
            "[SSL: WRONG_VERSION_NUMBER] this port has no TLS: use a redis:// URL instead of rediss://"
        )
    connection.connect()
    _known_tls_addresses.add(address)


def _is_plaintext_port(address: tuple[str, int]) -> bool:
    try:
        with socket.create_connection(address, _FIRST_HANDSHAKE_TIMEOUT) as sock:
            sock.sendall(b"PING\r\n")
            return sock.recv(1) in (b"+", b"-")
    except OSError:
        return False
