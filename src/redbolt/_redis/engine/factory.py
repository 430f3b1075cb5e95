"""Finds or creates the engine for the nodes of a lock."""

from __future__ import annotations

import sys
from functools import partial
from typing import TYPE_CHECKING, TypeGuard

from redbolt._base import process
from redbolt._base.clock import NEVER
from redbolt._base.tokens import discard_random_values
from redbolt._redis.clients.node import Node
from redbolt._redis.engine.choice import EngineChoice, choose, load
from redbolt._redis.engine.contract import Engine
from redbolt._redis.engine.registry import get_or_create, on_close
lazy from redbolt._redis.engine.cluster import cluster_of
lazy from redbolt._redis.engine.sentinel_failover import limit_lookups, watch_failovers

if TYPE_CHECKING:
    from redbolt._redis.engine.slot_engine import SlotEngine

__all__ = ["engine_for", "is_slot_engine", "select_engine"]


def engine_for(nodes: tuple[Node, ...], kind: str | None = None) -> Engine:
    """Return the process-wide engine of this kind for these nodes, creating it if needed. Sends nothing."""
    return select_engine(nodes, kind)[0]


def select_engine(
    nodes: tuple[Node, ...], kind: str | None = None, key: bytes | None = None, timeout_ns: int = NEVER
) -> tuple[Engine, EngineChoice]:
    """Return the same engine as `engine_for`, and why it was chosen. In a cluster, return the engine for the
    slot of ``key``. ``timeout_ns`` is how long the caller's requests may take, including a Sentinel lookup.

    Raises:
        ValueError: one of several nodes is a cluster, or there is no key for a cluster.
    """
    choice = choose(kind, nodes)
    if any(node.discovery is not None and node.discovery.is_cluster for node in nodes):
        if len(nodes) > 1:
            raise ValueError("a quorum needs servers that are independent, and one of these is a cluster")
        if not key:
            raise ValueError(
                "in a cluster, each lock object has one name: use a Lock with a name, or a Locker"
            )
        make_engine = partial(_engine_of_server, choice.name)
        return cluster_of(nodes[0]).engine(key, choice.name, make_engine), choice

    engine = get_or_create(choice.name, nodes, _create)
    if any(node.discovery is not None for node in nodes):
        limit_lookups(nodes, timeout_ns)
    return engine, choice


def _create(kind: str, nodes: tuple[Node, ...]) -> Engine:
    engine: Engine = load(kind).Engine(nodes)
    if any(node.discovery is not None for node in nodes):
        watch_failovers(nodes)
    return engine


def _engine_of_server(kind: str, node: Node) -> Engine:
    """Return the engine for one cluster server. After monkey patching, ignore ``kind`` and use the
    pure engine.
    """
    return engine_for((node,), "pure" if process.patched_by() else kind)


def is_slot_engine(engine: Engine) -> TypeGuard[SlotEngine]:
    """Return whether the engine is a `SlotEngine`, which serves a single cluster slot."""
    return engine.slot is not None


def _delegate_to_pure_engine() -> None:
    """After gevent or eventlet has patched threads, make existing native engines delegate to pure engines."""
    if process.patched_by() and sys.modules.get("redbolt._core") is not None:
        load("native").delegate_to(partial(engine_for, kind="pure"))


process.on_patch(_delegate_to_pure_engine)
on_close(discard_random_values)
