"""Stops the pools of our internal redis-py clients from mistaking TLS session tickets for an unread reply.

A TLS 1.3 server sends its tickets after the handshake. Unless the client sends AUTH, HELLO or CLIENT SETINFO,
the tickets are still unread when the pool checks a new connection. With hiredis, redis-py 8 then sees a
readable socket, and raises "Connection not ready".
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import redis

from redbolt._redis.clients.tls_alerts import reporting_alerts

__all__ = ["ignore_tls_tickets"]


class _IgnoreTlsTicketsMixin:
    """A connection mixin that reports no readable data until a command has been sent."""

    _has_sent = False

    def _connect(self) -> Any:
        return reporting_alerts(super()._connect())  # type: ignore[misc]

    def send_packed_command(self, *args: Any, **options: Any) -> None:
        super().send_packed_command(*args, **options)  # type: ignore[misc]
        self._has_sent = True

    def can_read(self, *args: Any, **options: Any) -> bool:
        return self._has_sent and super().can_read(*args, **options)  # type: ignore[misc]

    def disconnect(self, *args: Any, **options: Any) -> None:
        self._has_sent = False
        super().disconnect(*args, **options)  # type: ignore[misc]


@lru_cache(32)
def _with_mixin(base: type) -> type:
    return (
        base
        if issubclass(base, _IgnoreTlsTicketsMixin)
        else type(base.__name__, (_IgnoreTlsTicketsMixin, base), {})
    )


def ignore_tls_tickets(client: redis.Redis) -> redis.Redis:
    """Make a client's connections ignore unread TLS session tickets, and return the client. Call this before
    the client connects.
    """
    pool: Any = client.connection_pool
    pool.connection_class = _with_mixin(pool.connection_class)
    return client
