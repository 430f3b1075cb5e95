"""Creates redis-py clients for the servers behind a URL or client."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import redis
from redis.crc import key_slot

from redbolt._redis.clients.cluster import ClusterSeeds, fetch_slot_map
from redbolt._redis.clients.discovery import PLAIN_HANDSHAKE
from redbolt._redis.clients.host_lists import Address
from redbolt._redis.clients.node import Node, NodeLike, as_node
from redbolt._redis.clients.tls_session_tickets import ignore_tls_tickets
from redbolt.errors import advice_for

__all__ = [
    "Server",
    "address",
    "escape_glob",
    "location",
    "reason",
    "run_pipeline",
    "scan_prefix",
    "server_for",
    "servers",
]

_SOCKET_TIMEOUT = 2.0  # the socket timeout, in seconds
_SCAN_PAGE_SIZE = 1000


class Server(NamedTuple):
    """A Redis server, and a client for it.

    Attributes:
        address: its host and port, or the path of its socket.
        client: a redis-py client for the server.
        slots: the slot ranges that the server owns, if it is part of a cluster.
    """

    address: str
    client: Any
    slots: tuple[tuple[int, int], ...] = ()

    def owns_key(self, key: bytes) -> bool:
        """Return whether this server is responsible for a key."""
        return not self.slots or any(first <= key_slot(key) <= last for first, last in self.slots)


def address(target: NodeLike) -> str:
    """Return the address of a server, without its password."""
    return as_node(target).address


def location(target: NodeLike) -> str:
    """Return the server's address and database number."""
    node = as_node(target)
    return f"{node.address}, database {node.db}"


def reason(target: NodeLike, error: Exception) -> str:
    """Return an error's message with passwords removed, since some servers echo them."""
    # The texts of these errors have only a slot number and an address. MovedError is a kind of AskError.
    if isinstance(error, redis.exceptions.MovedError):
        return f"the key is on {error.host}:{error.port}, another server of a cluster: use a cluster:// URL"
    if isinstance(error, redis.exceptions.AskError):
        return f"the key's slot is moving to {error.host}:{error.port}: try again later"
    text = as_node(target).scrubbed(str(error)) or type(error).__name__
    return text + advice_for(text)


def escape_glob(text: bytes) -> bytes:
    """Escape text for use in a glob pattern. SCAN and fnmatch treat a character in brackets literally."""
    return re.sub(rb"[*?[\\]", rb"[\g<0>\g<0>]", text)


def scan_prefix(client: Any, prefix: bytes) -> set[bytes]:
    """Return the keys with a prefix. Kvrocks refuses the bare ``]`` that `escape_glob` leaves."""
    pattern = re.sub(rb"[*?[\]\\]", rb"\\\g<0>", prefix) + b"*"
    return set(client.scan_iter(pattern, _SCAN_PAGE_SIZE))


def run_pipeline(client: Any, commands: list[tuple[Any, ...]]) -> list[Any]:
    """Pipeline the commands and return their replies, with None where a key's type has changed."""
    with client.pipeline(transaction=False) as pipeline:
        for command in commands:
            pipeline.execute_command(*command)
        replies: list[Any] = pipeline.execute(raise_on_error=False)
    for index, reply in enumerate(replies):
        if isinstance(reply, redis.RedisError):
            if not str(reply).removeprefix("Invalid argument: ").startswith("WRONGTYPE"):  # as in Kvrocks
                raise reply
            replies[index] = None
    return replies


@contextmanager
def servers(target: NodeLike) -> Iterator[list[Server]]:
    """Yield the servers behind a URL: one server (standalone or via Sentinel), or all cluster primaries.

    Raises:
        redis.RedisError: server discovery failed.
    """
    node = as_node(target)
    try:
        found = [
            Server(_format_address(node, host_port), _create_client(node, host_port), slots)
            for host_port, slots in _discover_addresses(node)
        ]
    except LookupError as error:
        raise redis.ConnectionError(str(error)) from None
    try:
        yield found
    finally:
        for server in found:
            server.client.connection_pool.disconnect()


@contextmanager
def server_for(target: NodeLike, key: bytes) -> Iterator[Server]:
    """Yield the server that is responsible for a key; see `servers`."""
    with servers(target) as found:
        server = next((server for server in found if server.owns_key(key)), None)
        if server is None:
            raise redis.ConnectionError("no server of the cluster serves the slot of this key")
        yield server


def _discover_addresses(node: Node) -> list[tuple[Address | None, tuple[tuple[int, int], ...]]]:
    if node.discovery is None:
        return [(None, ())]
    if isinstance(node.discovery, ClusterSeeds):
        return [(group.primary, group.slots) for group in fetch_slot_map(node, node.discovery.addresses)]
    return [(node.discovery.find(), ())]


def _format_address(node: Node, host_port: Address | None) -> str:
    if host_port is None:
        return node.address
    host, port = host_port
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _create_client(node: Node, host_port: Address | None) -> redis.Redis:
    """Create a client with the node's credentials and settings. ``host_port`` overrides the node's
    address.
    """
    connection_class: type = redis.Connection
    settings: dict[str, Any] = {"username": node.username, "password": node.password, "db": node.db}
    if node.dialer is not None:
        connection_class = node.dialer.connection_class
        settings = dict(node.dialer.arguments)
    elif node.path is not None:
        connection_class = redis.UnixDomainSocketConnection
        settings["path"] = node.path
    else:
        settings |= {"host": node.host, "port": node.port}
    if host_port is not None:
        settings["host"], settings["port"] = host_port
    settings |= {"socket_timeout": _SOCKET_TIMEOUT, "socket_connect_timeout": _SOCKET_TIMEOUT}
    settings["decode_responses"] = False
    # Servers before Redis 6, and some proxies, lack HELLO. twemproxy closes the connection on CLIENT SETINFO.
    settings |= PLAIN_HANDSHAKE
    return ignore_tls_tickets(redis.Redis(connection_pool=redis.ConnectionPool(connection_class, **settings)))
