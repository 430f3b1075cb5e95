"""Support for fakeredis clients. They have no server, so their locks work only inside `isolated_locks`."""

from __future__ import annotations

from typing import Any

from redbolt._redis.clients.dialer import Dialer

__all__ = ["fake_settings", "is_fake"]


class _NoConnection:
    """A connection that fails only on first use, since a module may create locks before the test begins."""

    def __init__(self, **settings: object) -> None:
        # Fail now if there are settings: only the pools of `redbolt.admin` pass any, and they use the
        # connection at once.
        if settings:
            self.connect()

    def connect(self) -> None:
        raise LookupError(
            "FakeRedis has no socket that a lock can use: add the pytest fixture redbolt_isolated"
            " (redbolt.pytest_plugin), or use `with redbolt.local.isolated_locks():`"
        )

    def disconnect(self) -> None:
        """There is nothing to close."""


def is_fake(client: Any) -> bool:
    """Return whether a client or its connection class comes from fakeredis."""
    connections = getattr(client.connection_pool, "connection_class", None)
    kinds = (*type(client).__mro__, *getattr(connections, "__mro__", ()))
    return any(kind.__module__.partition(".")[0] == "fakeredis" for kind in kinds)


def fake_settings(client: Any) -> dict[str, Any]:
    """Return the arguments for a `Node` that never connects. In a quorum, each pool counts as one server."""
    host = f"fakeredis-{id(client.connection_pool):x}.invalid"
    return {"host": host, "dialer": Dialer(_NoConnection, (), "FakeRedis")}
