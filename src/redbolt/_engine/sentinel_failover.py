"""Makes engines look up the primary again when Sentinel reports a failover."""

from __future__ import annotations

from functools import partial

from redbolt._clients.failover_watcher import stop_watchers, watch
from redbolt._clients.sentinel import SentinelPrimary, forget_primaries, on_primary_found
from redbolt._engine.registry import engines, is_in_use, on_close, on_freed
from redbolt.node import Node

__all__ = ["watch_failovers"]


def watch_failovers(nodes: tuple[Node, ...]) -> None:
    """Subscribe to failover events as soon as these nodes' sentinels are first queried. This call
    itself sends nothing.
    """
    for node in nodes:
        if isinstance(node.discovery, SentinelPrimary):
            on_primary_found(node.discovery, partial(_watch, node))


def _watch(node: Node) -> None:
    # The node is not in use if all engines have been closed.
    if is_in_use(node) and isinstance(node.discovery, SentinelPrimary):
        watch(node.discovery, partial(_refresh_addresses, node.discovery))


def _refresh_addresses(primary: SentinelPrimary) -> None:
    for engine in engines():
        if any(node.discovery == primary for node in engine.nodes):
            engine.refresh_addresses()


def _forget_unused() -> None:
    used = {node.discovery for engine in engines() for node in engine.nodes}
    stop_watchers(used)
    forget_primaries(used)


on_close(stop_watchers)
on_freed(_forget_unused)
