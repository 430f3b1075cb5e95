"""Cluster shards, and the interfaces between the cluster modules."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final, Protocol

from redbolt._base.clock import now_ns
from redbolt._redis.clients.host_lists import format_addresses
from redbolt._redis.clients.node import Node
from redbolt._redis.engine.contract import (
    Engine,
    Votes,
)
from redbolt._redis.engine.drivers import Request

__all__ = ["Address", "EngineFactory", "Shard", "SlotRouter", "Topology"]

type Address = tuple[str, int]
type EngineFactory = Callable[[Node], Engine]

# How long a fetched slot map may be reused. This covers a connect and a redirection on a slow link.
_SLOT_MAP_TTL_NS: Final = 2_000_000_000


class Topology(Protocol):
    """The interface of a cluster's slot map; see `redbolt._redis.engine.cluster.Cluster`."""

    node: Node
    refreshed_ns: int

    def engine(self, key: bytes, kind: str, make_engine: EngineFactory) -> Any: ...
    def shard_of(self, slot: int) -> Shard: ...
    def shard_at(self, address: Address) -> Shard: ...
    def redirect(self, slot: int, address: Address) -> bool: ...
    def refresh(self, suspect: Address | None = None) -> None: ...


class SlotRouter(Protocol):
    """Sends requests to the server that has a slot; see `redbolt._redis.engine.slot_engine.SlotEngine`."""

    inner: Engine

    def votes(self) -> Votes: ...
    def retry_request(self, request: Request, migration_wait_ns: int = ...) -> None: ...


class Shard:
    """A cluster primary and its replicas. This class implements `_redis.clients.discovery.Discovery`, and
    finds the current primary with `Cluster.refresh`.

    Attributes:
        address: the primary's address.
        servers: the addresses of all servers in the shard.
        node: the `Node` through which an engine connects to the primary.
        was_reported: whether the cluster has ever listed this shard as owning slots.
    """

    is_cluster = False

    def __init__(self, cluster: Topology, number: int, address: Address) -> None:
        self._cluster = cluster
        self.identity = f"{cluster.node.address} #{number}", 0
        self.address = address
        self.servers = frozenset((address,))
        self.node = replace(cluster.node, host=address[0], port=address[1], discovery=self)
        self.was_reported = False
        self._fresh_until_ns = 0
        self._was_looked_up = False

    def __reduce__(self) -> Any:
        raise TypeError("a cluster shard cannot be pickled or copied")

    @property
    def label(self) -> str:
        """The address of the primary."""
        return format_addresses([self.address])

    def update(self, primary: Address, servers: frozenset[Address]) -> None:
        """Record the addresses that the cluster has just reported."""
        if primary != self.address:
            self._was_looked_up = False
        self.address = primary
        self.servers = servers
        self.was_reported = True
        self._fresh_until_ns = now_ns() + _SLOT_MAP_TTL_NS

    def find(self) -> Address:
        """Return the primary's address. The first lookup may reuse a recently fetched slot map. Later lookups
        may be caused by a failure, so they always query the cluster.
        """
        is_known = not self._was_looked_up and now_ns() < self._fresh_until_ns
        self._was_looked_up = True
        if not is_known:
            self._cluster.refresh(self.address)
        return self.address
