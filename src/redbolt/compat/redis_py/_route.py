"""Which engine serves a client. Programs create a lock for each use, so the answers are cached."""

from __future__ import annotations

import threading
from collections.abc import Hashable
from typing import Any, Final, TypeAlias

from redbolt._base.system import ENGINE_VARIABLE, ENVIRONMENT
from redbolt._clients.client_types import gives_settings, is_pipeline
from redbolt._engine import Engine, EngineChoice, chosen, on_close, on_idle
from redbolt.compat.redis_py._library import Library, library_for
from redbolt.node import Node, _node_of_client

__all__ = ["route_for"]

Route: TypeAlias = tuple[Library, Engine, EngineChoice, int, Node]
"""The client's library, its engine and why, the limit for each reply in ns, and its server."""

_LIMIT: Final = 60.0  # seconds to wait for a reply if the client has no socket timeout
_LONGEST_LIMIT: Final = 86_400.0
_MOST: Final = 256  # entries of each cache

_libraries: dict[tuple[type, bool], Library] = {}  # for the classes of clients that have settings
_routes: dict[Hashable, Route] = {}


def route_for(client: Any, for_asyncio: bool, kind: str | None) -> Route | None:
    """How to reach the server that a client has now. None if an engine cannot replace the client.

    Raises:
        ValueError, ImportError: the engine ``kind`` cannot be used.
    """
    library = _libraries.get((type(client), for_asyncio))
    if library is None:
        library = library_for(client, for_asyncio)
        if library is None or is_pipeline(client) or not gives_settings(client):
            return None
        _remember(_libraries, (type(client), for_asyncio), library)
    try:
        node = _node_of_client(client)
    except (TypeError, ValueError):
        return None
    # Equal nodes may differ in their timeouts. A route keeps its node alive, and so the id.
    # `threading.local` is replaced when threads become greenlets.
    key = id(node), kind, ENVIRONMENT.get(ENGINE_VARIABLE), threading.local
    route = _routes.get(key)
    if route is None and _suits_an_engine(node):
        limit_ns = int(min(node.socket_timeout or _LIMIT, _LONGEST_LIMIT) * 1e9)
        engine, choice = chosen((node,), kind)
        route = library, engine, choice, limit_ns, node
        _remember(_routes, key, route)
    return route


def _suits_an_engine(node: Node) -> bool:
    if node.discovery is not None and node.discovery.is_cluster:
        return False
    return not node.key_form.is_changed and not (node.dialer is not None and node.dialer.reads)


def _remember(cache: dict[Any, Any], key: object, value: object) -> None:
    if len(cache) >= _MOST:
        cache.clear()
    cache[key] = value


on_close(_routes.clear)
on_idle(lambda is_surplus: _routes.clear())
