"""Builds span attributes that follow OpenTelemetry's conventions for database clients.

See https://opentelemetry.io/docs/specs/semconv/database/database-spans/.
"""

from __future__ import annotations

from typing import Any

from redbolt._base.events import Span

__all__ = ["attributes_of"]

Attributes = dict[str, str | int]


def attributes_of(call: Span, group: str, with_name: bool) -> Attributes:
    """Return the span attributes for a call."""
    attributes: Attributes = {
        "db.operation.name": call.operation,
        "redbolt.group": group,
        "redbolt.type": call.type,
        "redbolt.outcome": call.outcome,
        **_server_attributes(call.lock),
    }
    if with_name:
        attributes["redbolt.name"] = call.name
    if call.error is not None:
        attributes["error.type"] = type(call.error).__qualname__
    elif call.outcome == "lost":
        attributes["error.type"] = "LockLost"
    return attributes


def _server_attributes(lock: Any) -> Attributes:
    """Return the attributes for the server type, and for the address if there is only one server."""
    if hasattr(lock, "_db_system"):
        return {"db.system.name": lock._db_system}

    attributes: Attributes = {"db.system.name": "redis"}
    engine = getattr(lock, "_lock_engine", None)
    if engine is not None and len(engine.nodes) == 1:
        [node] = engine.nodes
        attributes["db.namespace"] = str(node.db)
        if node.path is not None:
            attributes["server.address"] = node.path
        elif node.discovery is None:
            attributes |= {"server.address": node.host, "server.port": node.port}
    return attributes
