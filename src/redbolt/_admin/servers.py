"""The servers behind a URL or client, as clients of redis-py."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import redis
from redis.crc import key_slot

from redbolt._clients.cluster import ClusterSeeds, read_slots
from redbolt._clients.discovery import PLAIN_HANDSHAKE
from redbolt._clients.host_lists import Address
from redbolt._clients.tickets import ignoring_tickets
from redbolt._redis.server_errors import advice_for
from redbolt.node import Node, NodeLike, as_node

__all__ = ["Server", "address", "literal_pattern", "location", "reason", "server_for", "servers"]

_LIMIT = 2.0  # seconds that a server may take to answer


class Server(NamedTuple):
    """A server.

    Attributes:
        address: its host and port, or the path of its socket.
        client: a client of redis-py for it.
        slots: in a cluster, the ranges of slots that it has.
    """

    address: str
    client: Any
    slots: tuple[tuple[int, int], ...] = ()

    def has(self, key: bytes) -> bool:
        """Whether the server is the one for a key."""
        return not self.slots or any(first <= key_slot(key) <= last for first, last in self.slots)


def address(target: NodeLike) -> str:
    """The address of a server, without its password."""
    return as_node(target).address


def location(target: NodeLike) -> str:
    """The address of a server, and the number of the database."""
    node = as_node(target)
    return f"{node.address}, database {node.db}"


def reason(target: NodeLike, error: Exception) -> str:
    """The message of an error, without the passwords that some servers repeat."""
    text = as_node(target).scrubbed(str(error)) or type(error).__name__
    return text + advice_for(text)


def literal_pattern(text: bytes) -> bytes:
    """A glob pattern that matches only this text. SCAN and fnmatch take a character in brackets literally."""
    return re.sub(rb"[*?[\\]", rb"[\g<0>\g<0>]", text)


@contextmanager
def servers(target: NodeLike) -> Iterator[list[Server]]:
    """The servers behind a URL: one, also behind Sentinel, or each primary of a cluster.

    Raises:
        redis.RedisError: they cannot be found.
    """
    node = as_node(target)
    try:
        found = [Server(_text(node, place), _client(node, place), slots) for place, slots in _places(node)]
    except LookupError as error:
        raise redis.ConnectionError(str(error)) from None
    try:
        yield found
    finally:
        for server in found:
            server.client.connection_pool.disconnect()


@contextmanager
def server_for(target: NodeLike, key: bytes) -> Iterator[Server]:
    """The one of `servers` that has a key."""
    with servers(target) as found:
        server = next((server for server in found if server.has(key)), None)
        if server is None:
            raise redis.ConnectionError("no server of the cluster serves the slot of this key")
        yield server


def _places(node: Node) -> list[tuple[Address | None, tuple[tuple[int, int], ...]]]:
    if node.discovery is None:
        return [(None, ())]
    if isinstance(node.discovery, ClusterSeeds):
        return [(group.primary, group.slots) for group in read_slots(node, node.discovery.addresses)]
    return [(node.discovery.find(), ())]


def _text(node: Node, place: Address | None) -> str:
    if place is None:
        return node.address
    host, port = place
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _client(node: Node, place: Address | None) -> redis.Redis:
    """A client with the login and settings of a node, for its own address or another."""
    kind: type = redis.Connection
    settings: dict[str, Any] = {"username": node.username, "password": node.password, "db": node.db}
    if node.dialer is not None:
        kind, settings = node.dialer.connection_class, dict(node.dialer.arguments)
    elif node.path is not None:
        kind, settings["path"] = redis.UnixDomainSocketConnection, node.path
    else:
        settings |= {"host": node.host, "port": node.port}
    if place is not None:
        settings["host"], settings["port"] = place
    settings |= {"socket_timeout": _LIMIT, "socket_connect_timeout": _LIMIT}
    settings["decode_responses"] = False
    # Servers before Redis 6, and some proxies, lack HELLO. twemproxy closes the connection on CLIENT SETINFO.
    settings |= PLAIN_HANDSHAKE
    return ignoring_tickets(redis.Redis(connection_pool=redis.ConnectionPool(kind, **settings)))
