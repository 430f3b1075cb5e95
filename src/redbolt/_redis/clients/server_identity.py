"""Decides whether two locks use the same servers, in which case equal names refer to the same lock."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Protocol

from redbolt._redis.clients.dialer import Dialer
from redbolt._redis.clients.discovery import Discovery

__all__ = [
    "Servers",
    "addresses_of",
    "aliases",
    "aliases_of",
    "first_identity_of",
    "record_aliases",
    "record_successor",
    "servers_of",
    "sort_key_of",
]

type Servers = frozenset[tuple[Hashable, ...]]
"""Identifies a set of servers by their addresses (or cluster, or Sentinel service) and databases. Order,
credentials and settings are ignored.
"""

aliases: dict[Servers, frozenset[Servers]] = {}
"""Maps a cluster's identity to the other identities (seed lists) known for the same cluster."""

_first_identities: dict[Servers, Servers] = {}


class _Node(Protocol):
    @property
    def identity(self) -> tuple[str, int]: ...
    @property
    def db(self) -> int: ...
    @property
    def dialer(self) -> Dialer | None: ...
    @property
    def discovery(self) -> Discovery | None: ...


def servers_of(nodes: Iterable[_Node]) -> Servers:
    """Return the identity of the servers behind these nodes, without using the network."""
    return frozenset(
        (node.identity, node.db, node.dialer.route if node.dialer and node.discovery is None else None)
        for node in nodes
    )


def addresses_of(servers: Servers) -> Servers:
    """Return only the addresses and databases, without any custom routing (`Dialer.route`)."""
    return frozenset([server[:2] for server in servers])


def record_aliases(servers: Servers, earlier: Iterable[Servers]) -> None:
    """Record these seed lists as aliases, because one cluster client has used them all.

    Overlapping seed lists are not enough evidence: an address may have moved to another cluster.
    """
    for other in earlier:
        if other != servers:
            aliases[servers] = aliases_of(servers) | {other}
            aliases[other] = aliases_of(other) | {servers}


def aliases_of(servers: Servers) -> frozenset[Servers]:
    """Return the other known identities of the same cluster."""
    return aliases.get(servers, frozenset())


def record_successor(cluster: Servers, predecessor: Servers) -> None:
    """Record that a cluster's seed list has replaced another, and so keeps its `first_identity_of`."""
    _first_identities.setdefault(cluster, first_identity_of(predecessor))


def first_identity_of(cluster: Servers) -> Servers:
    """Return an identity of a cluster that stays the same when a failover changes its seeds."""
    return _first_identities.get(cluster, cluster)


def sort_key_of(servers: Servers) -> str:
    """Return a sort key that is the same in every process, and for all aliases of one cluster."""
    same = {servers}
    while more := {other for known in same for other in aliases_of(known)} - same:
        same |= more
    return min("".join(sorted(map(str, addresses_of(spelling)))) for spelling in same)
