"""Parses cluster URLs, reads the settings of cluster clients, and fetches the slot map.

The slot map comes from the seed addresses in the URL. Only the primaries that are needed get a connection. If
a server is removed, the remaining servers are asked for the new owners of its slots.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from queue import Empty
from typing import Any, Final, NamedTuple

import redis
from redis.exceptions import RedisError

from redbolt._base import process
from redbolt._base.background import helper_queue, start_helper_thread
from redbolt._redis.clients.discovery import PLAIN_HANDSHAKE, ConnectionSettings
from redbolt._redis.clients.host_lists import Address, format_addresses, read_host_list
from redbolt._redis.protocol.server_errors import client_error_text
from redbolt.errors import is_setup_fault

__all__ = [
    "SLOTS",
    "UNKNOWN_HOST_MARKERS",
    "ClusterSeeds",
    "ShardInfo",
    "cluster_of_client",
    "establish",
    "fetch_slot_map",
    "is_dns_name",
    "open_connection",
    "read_cluster_url",
]

SLOTS: Final = 16384
UNKNOWN_HOST_MARKERS: Final = ("", "?", None)
"""The placeholders that a server reports for an unknown host. They mean the host of the replying server."""
_DEFAULT_PORT: Final = 6379
_EXAMPLE_URL: Final = "cluster://host1:port,host2:port"
_SERVER_TIMEOUT: Final = 0.5  # the timeout for each server, in seconds
_STAGGER_DELAY: Final = 0.25  # seconds to wait before querying the next server in parallel


@dataclass(frozen=True, slots=True)
class ClusterSeeds:
    """A cluster, identified by its seed addresses; see `redbolt._redis.clients.discovery.Discovery`.

    Args:
        addresses: hosts and ports.
        remap: maps an address that the servers announce to a reachable address; None for no mapping.
    """

    addresses: tuple[Address, ...]
    remap: Callable[[Address], Address] | None = field(default=None, repr=False)
    is_cluster = True

    @property
    def label(self) -> str:
        """The text that identifies this cluster in error and log messages."""
        return f"cluster {format_addresses(self.addresses)}"

    @property
    def identity(self) -> tuple[str, int]:
        """A key that is equal for clusters with the same seed addresses."""
        return self.label, 0

    def find(self) -> Address:
        """Always raise LookupError, because a cluster has no single address: the server depends on
        the key.
        """
        raise LookupError("in a cluster, each key has its own server")


def read_cluster_url(url: str) -> tuple[str, ClusterSeeds] | None:
    """Split a cluster URL into a single-server URL and the seed addresses. Return None for other schemes.

    Raises:
        ValueError: the URL is invalid. The message shows no part of it.
    """
    host_list = read_host_list(url, "cluster", _DEFAULT_PORT, _EXAMPLE_URL)
    if host_list is None:
        return None
    if len(host_list.path) > 1 or not all(part.isdigit() for part in host_list.path):
        raise ValueError(
            f"invalid server URL: only a database number may follow the addresses in {_EXAMPLE_URL}"
        )
    return host_list.server_url("cluster", "".join(host_list.path)), ClusterSeeds(host_list.addresses)


def cluster_of_client(client: Any) -> tuple[Any, ClusterSeeds] | None:
    """Return the connection settings and the seed addresses of a redis-py or valkey-py cluster client.

    The settings are an object with ``connection_class`` and ``connection_kwargs``. Return None if the client
    is not initialized.
    """
    manager = getattr(client, "nodes_manager", None)
    startup_nodes = [*getattr(manager, "startup_nodes", {}).values()]
    if not startup_nodes:
        return None
    seeds = ClusterSeeds(
        tuple(sorted((str(node.host), int(node.port)) for node in startup_nodes)),
        getattr(manager, "address_remap", None),
    )
    connect = getattr(client, "get_redis_connection", None) or getattr(client, "get_valkey_connection", None)
    if connect is None:
        return startup_nodes[0], seeds
    # Prefer an existing pool. Otherwise the client creates a pool and registers it with its credential
    # provider.
    for node in startup_nodes:
        if node_client := getattr(node, "redis_connection", None) or getattr(node, "valkey_connection", None):
            return node_client.connection_pool, seeds
    return connect(startup_nodes[0]).connection_pool, seeds


class ShardInfo(NamedTuple):
    """A shard: a primary, its replicas and the slots that they serve.

    Attributes:
        primary: the address of the primary.
        servers: the addresses of the primary and its replicas.
        slots: the first and the last slot of each range.
        ids: the cluster node IDs of these servers. Every server reports the same IDs.
    """

    primary: Address
    servers: frozenset[Address]
    slots: tuple[tuple[int, int], ...]
    ids: frozenset[bytes | str] = frozenset()


def is_dns_name(address: Address) -> bool:
    """Return whether the host is a DNS name, which may resolve to another server at any time."""
    try:
        ip_address(address[0])
    except ValueError:
        return True
    return False


def fetch_slot_map(
    node: ConnectionSettings,
    addresses: Iterable[Address],
    suspect: Address | None = None,
    on_reply: Callable[[Address, list[ShardInfo]], object] | None = None,
) -> list[ShardInfo]:
    """Fetch the slot map of a cluster. Return the first reply that lists any slots.

    The servers are queried in turn. If a server or DNS lookup is slow, the next query starts in parallel.

    Args:
        node: the credentials and connection settings for all servers.
        addresses: the servers to ask.
        suspect: a server that may be down, or cut off from the others. It is asked last.
        on_reply: called in another thread with each reply that lists slots, even after this call returns.

    Raises:
        LookupError: no server reported any slots.
    """
    remaining = deque(sorted(addresses, key=lambda address: address == suspect))
    results = helper_queue()

    def query(address: Address) -> None:
        try:
            groups = _query_slots(node, address, suspect)
        except Exception as error:
            results.put(error)
            return
        results.put(groups)
        if groups and on_reply is not None:
            on_reply(address, groups)

    problem = "no server of the cluster is known"
    pending = 0
    while remaining or pending:
        if remaining:
            pending += 1
            _run_in_background(partial(query, remaining.popleft()))
        try:
            result: list[ShardInfo] | Exception = results.get(timeout=_STAGGER_DELAY if remaining else None)
        except Empty:
            continue
        pending -= 1
        if isinstance(result, (RedisError, OSError)):
            cause = f"no server of the cluster reports its slots: {node.scrubbed(client_error_text(result))}"
        elif isinstance(result, Exception):
            raise result
        elif result:
            return result
        else:
            cause = "no server of the cluster has slots"  # a server that has left the cluster reports none
        # Keep an earlier configuration error, which is more useful than a report that another server is down.
        if not is_setup_fault(problem):
            problem = cause
    raise LookupError(problem)


def _run_in_background(call: Callable[[], None]) -> None:
    if process.is_subinterpreter():  # a subinterpreter must not leave a thread running
        call()
        return
    try:
        start_helper_thread(call, "redbolt-discovery")
    except RuntimeError:  # the process can start no more threads
        call()


def _query_slots(node: ConnectionSettings, address: Address, suspect: Address | None) -> list[ShardInfo]:
    """Fetch the slot map from one server. Return [] if ``address`` is an alias of the ``suspect`` server."""
    connection = open_connection(node, address)
    try:
        establish(node, connection)
        if address != suspect and suspect is not None and _peer_of(connection) == suspect:
            return []
        connection.send_command("CLUSTER", "SLOTS")
        return _parse_slots(connection.read_response(), address, node)
    finally:
        connection.disconnect()


def establish(node: ConnectionSettings, connection: Any) -> None:
    """Connect a result of `open_connection`. An error from unusable TLS settings reads as a setup fault."""
    try:
        connection.connect()
    except Exception as error:
        if node.dialer is not None and (fault := node.dialer.tls_fault(error)):
            raise redis.ConnectionError(fault) from None
        raise


def _peer_of(connection: Any) -> Address | None:
    """Return the peer's IP address and port, or None if the connection does not expose its socket."""
    sock = getattr(connection, "_sock", None)
    return None if sock is None else sock.getpeername()[:2]


def open_connection(node: ConnectionSettings, address: Address) -> Any:
    """Return a new redis-py connection object, without connecting it."""
    if node.dialer is not None:
        connection = node.dialer.make(address)
        for name in ("socket_timeout", "socket_connect_timeout"):
            configured = getattr(connection, name, None)
            setattr(
                connection, name, _SERVER_TIMEOUT if configured is None else min(configured, _SERVER_TIMEOUT)
            )
        return connection
    host, port = address
    settings: dict[str, Any] = {"username": node.username, "password": node.password, **PLAIN_HANDSHAKE}
    settings |= {"socket_timeout": _SERVER_TIMEOUT, "socket_connect_timeout": _SERVER_TIMEOUT}
    return redis.Connection(host=host, port=port, **settings)  # type: ignore[no-untyped-call]


def _parse_slots(reply: Any, queried_address: Address, node: ConnectionSettings) -> list[ShardInfo]:
    """Read the reply to ``CLUSTER SLOTS``."""
    remap = getattr(node.discovery, "remap", None)

    def address(server: Any) -> Address:
        host = server[0].decode() if isinstance(server[0], bytes) else server[0]
        found = queried_address[0] if host in UNKNOWN_HOST_MARKERS else host, int(server[1])
        return found if remap is None else remap(found)

    slots: dict[Address, list[tuple[int, int]]] = {}
    servers: dict[Address, set[Address]] = {}
    ids: dict[Address, set[bytes | str]] = {}
    for first, last, primary, *replicas in reply:
        primary_address = address(primary)
        slots.setdefault(primary_address, []).append((int(first), int(last)))
        servers.setdefault(primary_address, {primary_address}).update(map(address, replicas))
        ids.setdefault(primary_address, set()).update(
            server[2] for server in (primary, *replicas) if len(server) > 2
        )
    return [
        ShardInfo(
            primary_address,
            frozenset(servers[primary_address]),
            tuple(ranges),
            frozenset(ids[primary_address]),
        )
        for primary_address, ranges in slots.items()
    ]
