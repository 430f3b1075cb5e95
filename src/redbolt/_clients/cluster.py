"""Clusters: their URLs and clients, and which server has which slots.

The layout is learned from the addresses in the URL, and only the primaries that are needed get a connection.
If a server is removed, the others are asked where its slots are now.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from queue import Empty, Queue
from typing import Any, Final, NamedTuple

import redis
from redis.exceptions import RedisError

from redbolt._base import process
from redbolt._base.background import start_helper
from redbolt._clients.discovery import PLAIN_HANDSHAKE, Login
from redbolt._clients.host_lists import Address, listed, read_host_list
from redbolt._redis.server_errors import is_setup_fault, text_of

__all__ = [
    "SLOTS",
    "UNKNOWN_HOST",
    "ClusterSeeds",
    "Group",
    "cluster_of_client",
    "is_name",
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
_HEAD_START: Final = 0.25  # seconds until the next server is asked, too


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
    """Servers that share some slots.

    Attributes:
        primary: the address of the primary.
        servers: the addresses of all.
        slots: the first and the last slot of each range.
        ids: the ids of the servers in their cluster, which do not depend on the server that was asked.
    """

    primary: Address
    servers: frozenset[Address]
    slots: tuple[tuple[int, int], ...]
    ids: frozenset[bytes | str] = frozenset()


def is_name(address: Address) -> bool:
    """Whether its host is a name, which may lead to another server at any time."""
    try:
        ip_address(address[0])
    except ValueError:
        return True
    return False


def read_slots(
    node: Login,
    addresses: Iterable[Address],
    doubtful: Address | None = None,
    on_answer: Callable[[Address, list[Group]], object] | None = None,
) -> list[Group]:
    """Ask the servers of a cluster which of them has which slots. The first answer with slots counts.

    They are asked one after the other. If a server or a name server is slow, the next is asked meanwhile.

    Args:
        node: the login and settings for all of them.
        addresses: the servers to ask.
        doubtful: a server that may be down, or cut off from the others. It is asked last.
        on_answer: gets each answer with slots, in another thread, also after this call has returned.

    Raises:
        LookupError: none answers.
    """
    unasked = deque(sorted(addresses, key=lambda address: address == doubtful))
    arrivals: Queue[list[Group] | Exception] = Queue()

    def ask(address: Address) -> None:
        try:
            groups = _ask_one(node, address, doubtful)
        except Exception as error:
            arrivals.put(error)
            return
        arrivals.put(groups)
        if groups and on_answer is not None:
            on_answer(address, groups)

    problem, awaited = "no server of the cluster is known", 0
    while unasked or awaited:
        if unasked:
            awaited += 1
            _run_in_background(partial(ask, unasked.popleft()))
        try:
            result = arrivals.get(timeout=_HEAD_START if unasked else None)
        except Empty:
            continue
        awaited -= 1
        if isinstance(result, (RedisError, OSError)):
            cause = f"no server of the cluster reports its slots: {node.scrubbed(text_of(result))}"
        elif isinstance(result, Exception):
            raise result
        elif result:
            return result
        else:
            cause = "no server of the cluster has slots"  # a server that was removed from it knows none
        if not is_setup_fault(problem):  # else another server that is down would hide it
            problem = cause
    raise LookupError(problem)


def _run_in_background(call: Callable[[], None]) -> None:
    if process.is_subinterpreter():  # it must not leave a thread running
        call()
        return
    try:
        start_helper(call, "redbolt-discovery")
    except RuntimeError:  # the process can start no more threads
        call()


def _ask_one(node: Login, address: Address, doubtful: Address | None) -> list[Group]:
    """The slots according to one server. Empty if the address is only a name for the doubtful server."""
    connection = open_connection(node, address)
    try:
        connection.connect()
        if address != doubtful and doubtful is not None and _peer_of(connection) == doubtful:
            return []
        connection.send_command("CLUSTER", "SLOTS")
        return _groups(connection.read_response(), address, node)
    finally:
        connection.disconnect()


def _peer_of(connection: Any) -> Address | None:
    """The IP address and the port that a connection has reached; None if its class does not show them."""
    sock = getattr(connection, "_sock", None)
    return None if sock is None else sock.getpeername()[:2]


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
    ids: dict[Address, set[bytes | str]] = {}
    for first, last, primary, *replicas in reply:
        place = address(primary)
        slots.setdefault(place, []).append((int(first), int(last)))
        servers.setdefault(place, {place}).update(map(address, replicas))
        ids.setdefault(place, set()).update(server[2] for server in (primary, *replicas) if len(server) > 2)
    return [
        Group(place, frozenset(servers[place]), tuple(ranges), frozenset(ids[place]))
        for place, ranges in slots.items()
    ]
