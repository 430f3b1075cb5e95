"""The result of `connect`, as the constructors see it when it is given in place of a server."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

__all__ = ["Connected", "one_server", "prefix_for", "schema_for"]


class Connected:
    """Servers, and the default options of the locks on them."""

    __slots__ = ("_nodes", "_options")

    def __init__(self, nodes: tuple[Any, ...], options: Mapping[str, Any]) -> None:
        self._nodes = nodes
        self._options = options


def one_server(client: Any) -> Any:
    """The server of a `Connected`; any other client as it is."""
    if not isinstance(client, Connected):
        return client
    if len(client._nodes) > 1:
        raise ValueError(
            "this lock is on one server, and there are several: use red_lock, or connect to one server"
        )
    return client._nodes[0]


def prefix_for(client: Any, prefix: Any) -> Any:
    """The prefix of a lock: its own, else that of a `Connected`."""
    return client._options.get("prefix", "") if prefix == "" and isinstance(client, Connected) else prefix


def schema_for(client: Any, schema: str | None) -> str | None:
    """The schema of a lock on a database: its own, else that of a `Connected`."""
    return client._options.get("schema") if schema is None and isinstance(client, Connected) else schema
