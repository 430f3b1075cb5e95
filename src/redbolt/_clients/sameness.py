"""When the nodes of two locks are the same servers, so that the same name is the same lock on both."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Protocol, TypeAlias

from redbolt._clients.dialer import Dialer
from redbolt._clients.discovery import Discovery

__all__ = ["Servers", "addresses_of", "aliases", "aliases_of", "note_same", "rank_of", "servers_of"]

Servers: TypeAlias = frozenset[tuple[Hashable, ...]]
"""Equal for the same addresses (or cluster, or Sentinel service) and databases, in any order and with any
login and settings."""

aliases: dict[Servers, frozenset[Servers]] = {}
"""See `aliases_of`."""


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
    """The servers that these nodes lead to. It does not use the network."""
    return frozenset(
        (node.identity, node.db, node.dialer.route if node.dialer and node.discovery is None else None)
        for node in nodes
    )


def addresses_of(servers: Servers) -> Servers:
    """The same without the code of the user that may lead connections elsewhere."""
    return frozenset([server[:2] for server in servers])


def note_same(servers: Servers, earlier: Iterable[Servers]) -> None:
    """Record that one cluster client has had all these seeds. Seeds that merely overlap prove nothing: an
    address may have moved to another cluster.
    """
    for other in earlier:
        if other != servers:
            aliases[servers] = aliases_of(servers) | {other}
            aliases[other] = aliases_of(other) | {servers}


def aliases_of(servers: Servers) -> frozenset[Servers]:
    """The other values that stand for the same cluster."""
    return aliases.get(servers, frozenset())


def rank_of(servers: Servers) -> str:
    """A text by which every process sorts servers. It is equal for all aliases of one cluster."""
    same = {servers}
    while more := {other for known in same for other in aliases_of(known)} - same:
        same |= more
    return min("".join(sorted(map(str, addresses_of(spelling)))) for spelling in same)
