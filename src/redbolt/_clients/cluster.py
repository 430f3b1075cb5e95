"""Clusters: their URLs and clients, and which server has which slots.

The layout is learned from the addresses in the URL, and only the primaries that are needed get a connection.
If a server is removed, the others are asked where its slots are now.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import redis
from redis.exceptions import RedisError

from redbolt._clients.discovery import PLAIN_HANDSHAKE, Login
from redbolt._clients.host_lists import Address, listed, read_host_list
from redbolt._redis.server_errors import is_setup_fault, text_of

__all__ = [
    "SLOTS",
    "UNKNOWN_HOST",
    "ClusterSeeds",
    "Group",
    "cluster_of_client",
    "open_connection",
    "read_cluster_url",
    "read_slots",
]

SLOTS: Final = 16384
UNKNOWN_HOST: Final = ("", "?", None)
"""What a server says in place of a host that it does not know: it is that of the server itself."""
_PORT: Final = 6379
_FORM: Final = "cluster://host1:port,host2:port"
_LIMIT: Final = 0.5  # seconds for one server to answer


@dataclass(frozen=True, slots=True)
class ClusterSeeds:
    """A cluster, by the addresses of some of its servers; see `redbolt._clients.discovery.Discovery`.

    Args:
        addresses: hosts and ports.
        remap: converts an address that the servers name into one that can be reached; None: they are equal.
    """

    addresses: tuple[Address, ...]
    remap: Callable[[Address], Address] | None = field(default=None, repr=False)
    is_cluster = True

    @property
    def label(self) -> str:
        """The target of the lookup."""
        return f"cluster {listed(self.addresses)}"

    @property
    def identity(self) -> tuple[str, int]:
        """A value that is the same for the same addresses."""
        return self.label, 0

    def find(self) -> Address:
        """Raise LookupError: each key has its own server."""
        raise LookupError("in a cluster, each key has its own server")


def read_cluster_url(url: str) -> tuple[str, ClusterSeeds] | None:
    """Split the URL of a cluster into that of one of its servers, and the addresses. Return None for a URL
    with another scheme.

    Raises:
        ValueError: the URL is invalid. The message shows no part of it.
    """
    given = read_host_list(url, "cluster", _PORT, _FORM)
    if given is None:
        return None
    if len(given.path) > 1 or not all(part.isdigit() for part in given.path):
        raise ValueError(f"not the URL of a node: only a database may follow its addresses: {_FORM}")
    return given.server_url("cluster", "".join(given.path)), ClusterSeeds(given.addresses)


def cluster_of_client(client: Any) -> tuple[Any, ClusterSeeds] | None:
    """Read a cluster client of redis-py or valkey-py. Return what its connections are made of, as an object
    with ``connection_class`` and ``connection_kwargs``, and the addresses. None if it was not initialized.
    """
    manager = getattr(client, "nodes_manager", None)
    known = [*getattr(manager, "startup_nodes", {}).values()]
    if not known:
        return None
    seeds = ClusterSeeds(
        tuple(sorted((str(node.host), int(node.port)) for node in known)),
        getattr(manager, "address_remap", None),
    )
    connect = getattr(client, "get_redis_connection", None) or getattr(client, "get_valkey_connection", None)
    if connect is None:
        return known[0], seeds
    # For a node without a pool, the client would create one, and register it with its credential provider.
    for node in known:
        if made := getattr(node, "redis_connection", None) or getattr(node, "valkey_connection", None):
            return made.connection_pool, seeds
    return connect(known[0]).connection_pool, seeds


class Group(NamedTuple):
    """Servers that share some slots: the address of the primary, those of all, and the slots as ranges."""

    primary: Address
    servers: frozenset[Address]
    slots: tuple[tuple[int, int], ...]


def read_slots(node: Login, addresses: Iterable[Address]) -> list[Group]:
    """Ask the servers of a cluster, one after the other, which of them has which slots.

    Args:
        node: the login and settings for all of them.
        addresses: the servers to ask. The first answer with slots counts.

    Raises:
        LookupError: none answers.
    """
    problem = "no server of the cluster is known"
    for address in addresses:
        connection = open_connection(node, address)
        try:
            connection.connect()
            connection.send_command("CLUSTER", "SLOTS")
            if groups := _groups(connection.read_response(), address, node):
                return groups
            if not is_setup_fault(problem):  # a server that was removed from the cluster knows no slots
                problem = "no server of the cluster has slots"
        except (RedisError, OSError) as error:
            if not is_setup_fault(problem):  # else another server that is down would hide it
                problem = f"no server of the cluster reports its slots: {node.scrubbed(text_of(error))}"
        finally:
            connection.disconnect()
    raise LookupError(problem)


def open_connection(node: Login, address: Address) -> Any:
    """A connection of redis-py, not connected yet."""
    if node.dialer is not None:
        connection = node.dialer.make(address)
        for name in ("socket_timeout", "socket_connect_timeout"):
            own = getattr(connection, name, None)
            setattr(connection, name, _LIMIT if own is None else min(own, _LIMIT))
        return connection
    host, port = address
    settings: dict[str, Any] = {"username": node.username, "password": node.password, **PLAIN_HANDSHAKE}
    settings |= {"socket_timeout": _LIMIT, "socket_connect_timeout": _LIMIT}
    return redis.Connection(host=host, port=port, **settings)  # type: ignore[no-untyped-call]


def _groups(reply: Any, asked: Address, node: Login) -> list[Group]:
    """Read the reply to ``CLUSTER SLOTS``."""
    remap = getattr(node.discovery, "remap", None)

    def address(server: Any) -> Address:
        host = server[0].decode() if isinstance(server[0], bytes) else server[0]
        found = asked[0] if host in UNKNOWN_HOST else host, int(server[1])
        return found if remap is None else remap(found)

    slots: dict[Address, list[tuple[int, int]]] = {}
    servers: dict[Address, set[Address]] = {}
    for first, last, primary, *replicas in reply:
        place = address(primary)
        slots.setdefault(place, []).append((int(first), int(last)))
        servers.setdefault(place, {place}).update(map(address, replicas))
    return [Group(place, frozenset(servers[place]), tuple(ranges)) for place, ranges in slots.items()]
