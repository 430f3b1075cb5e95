"""Marks the nodes whose engine waits for their replicas. Each setting thus has an engine of its own, and no
write can miss it.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any

from redbolt._redis.clients.node import Node
from redbolt._redis.protocol.replicas import ALL_ONLINE, ReplicaOptions

__all__ = ["ReplicatedNode", "has_required_replicas", "replicas_of", "with_replicas", "without_replicas"]


@dataclass(frozen=True, slots=True, repr=False)
class ReplicatedNode(Node):
    """A node whose yes waits for its replicas; see `redbolt._redis.protocol.replicas`."""

    replicas: ReplicaOptions = ALL_ONLINE


def with_replicas(nodes: tuple[Node, ...], replicas: ReplicaOptions | None) -> tuple[Node, ...]:
    """Return the nodes for an engine that waits for these replicas."""
    if replicas is None:
        return nodes
    return tuple(ReplicatedNode(**_settings_of(node), replicas=replicas) for node in nodes)


def without_replicas(nodes: tuple[Node, ...]) -> tuple[Node, ...]:
    """Return an engine's nodes as they were before `with_replicas`."""
    return tuple(Node(**_settings_of(node)) if isinstance(node, ReplicatedNode) else node for node in nodes)


def replicas_of(node: Node) -> ReplicaOptions | None:
    """Return the replicas that a node of an engine waits for, if any."""
    return node.replicas if isinstance(node, ReplicatedNode) else None


def has_required_replicas(node: Node) -> bool:
    """Return whether a node of an engine waits for a fixed number of replicas."""
    return isinstance(node, ReplicatedNode) and node.replicas.required > 0


def _settings_of(node: Node) -> dict[str, Any]:
    return {each.name: getattr(node, each.name) for each in fields(Node)}
