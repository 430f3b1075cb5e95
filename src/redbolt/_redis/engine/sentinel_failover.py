"""Moves the engines to the new primary when its sentinels report a failover."""

from __future__ import annotations

import logging
from functools import partial

from redbolt._redis.clients.discovery import log_in_background
from redbolt._redis.clients.node import Node
from redbolt._redis.clients.sentinel import SentinelPrimary, forget_primaries
from redbolt._redis.clients.sentinel_listener import start_listeners, stop_listeners
from redbolt._redis.engine.contract import Engine
from redbolt._redis.engine.registry import engines, fail_over, on_closed, on_freed

__all__ = ["REPEATED_PRIMARY", "limit_lookups", "watch_failovers"]

REPEATED_PRIMARY = "several URLs lead to one primary, so free locks look taken: put all sentinels in one URL"


def watch_failovers(nodes: tuple[Node, ...]) -> None:
    """Listen to these nodes' sentinels as soon as they have named a primary. This call sends nothing."""
    for node in nodes:
        if isinstance(primary := node.discovery, SentinelPrimary):
            primary.state.watch(partial(_listen, primary), partial(_move_engines, primary))


def limit_lookups(nodes: tuple[Node, ...], timeout_ns: int) -> None:
    """Let lookups for these nodes end in time for a request with this timeout."""
    for node in nodes:
        if isinstance(primary := node.discovery, SentinelPrimary):
            primary.state.note_timeout(timeout_ns / 1e9)
            if node.connect_timeout is not None:
                primary.state.note_timeout(node.connect_timeout)


def _engines_of(primary: SentinelPrimary) -> list[Engine]:
    return [engine for engine in engines() if any(node.discovery == primary for node in engine.nodes)]


def _listen(primary: SentinelPrimary) -> None:
    for engine in _engines_of(primary):
        if engine.in_use:  # not after `redbolt.close`
            start_listeners(primary)
        _warn_of_repeated_primary(engine)


def _warn_of_repeated_primary(engine: Engine) -> None:
    found = [(each, node.db) for node in engine.nodes if isinstance(each := node.discovery, SentinelPrimary)]
    places = [(answer.address, db) for each, db in found if (answer := each.state.current)]
    if len(set(places)) < len(places) and found[0][0].state.claim_warning("repeated primary"):
        log_in_background(logging.WARNING, REPEATED_PRIMARY)


def _move_engines(primary: SentinelPrimary) -> None:
    for engine in _engines_of(primary):
        fail_over(engine, primary)


def _forget_unused() -> None:
    used = {node.discovery for engine in engines() for node in engine.nodes}
    stop_listeners(used)
    forget_primaries(used)


on_closed(stop_listeners)
on_freed(_forget_unused)
