"""Notices which clients of redis-py get maintenance notifications, as those of Redis Cloud do.

Such a client waits longer for a reply during a maintenance, and follows its server to a new address. The
engines get no notifications. redis-py asks for them in each handshake, but keeps no record of the answer.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, Final

__all__ = ["notifications_config_of", "watched_methods"]

_CLASSES: Final = {
    "redis.connection": "MaintNotificationsAbstractConnection",
    "redis.asyncio.connection": "AsyncMaintNotificationsAbstractConnection",
}
# The first of these that a version has reads the server's answer.
_METHODS: Final = "_handle_maint_notifications_response", "_enable_maintenance_notifications"
_CONFIG: Final = "maint_notifications_config"


def notifications_config_of(client: Any) -> object:
    """The ``MaintNotificationsConfig`` that a client shares with its connections, or None. It gets the
    attribute ``_redbolt_accepted`` when a server agrees to send notifications.
    """
    pool = getattr(client, "connection_pool", None)
    if pool is None:
        return getattr(client, _CONFIG, None)
    return getattr(pool, "connection_kwargs", {}).get(_CONFIG)


def watched_methods() -> Iterator[tuple[type, str, Callable[..., Any]]]:
    """The class, name and replacement of each method that reads the answer. Old versions have none."""
    for module, class_name in _CLASSES.items():
        owner = getattr(sys.modules[module], class_name, object)
        name = next((name for name in _METHODS if name in vars(owner)), None)
        if name is not None:
            method = vars(owner)[name]
            yield owner, name, (_watch_in_task if inspect.iscoroutinefunction(method) else _watch)(method)


def _note_reply(connection: Any, reply: object) -> object:
    config = getattr(connection, _CONFIG, None)
    if config is not None and reply in (b"OK", "OK"):
        config._redbolt_accepted = True
    return reply


@contextmanager
def _reading_with(connection: Any, read_response: Callable[..., Any]) -> Iterator[None]:
    """Replace a method of one connection for a while, unless the program has done so."""
    attributes = vars(connection)
    attributes.setdefault("read_response", read_response)
    try:
        yield
    finally:
        if attributes.get("read_response") is read_response:
            del attributes["read_response"]


def _watch(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def watched(connection: Any, *arguments: Any, **options: Any) -> Any:
        read = connection.read_response

        def read_response(*arguments: Any, **options: Any) -> object:
            return _note_reply(connection, read(*arguments, **options))

        with _reading_with(connection, read_response):
            return method(connection, *arguments, **options)

    return watched


def _watch_in_task(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    async def watched(connection: Any, *arguments: Any, **options: Any) -> Any:
        read = connection.read_response

        async def read_response(*arguments: Any, **options: Any) -> object:
            return _note_reply(connection, await read(*arguments, **options))

        with _reading_with(connection, read_response):
            return await method(connection, *arguments, **options)

    return watched
