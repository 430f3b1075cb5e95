"""Checks the options of `connect`, which only later calls would otherwise read, or ignore."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from redbolt._base.log import warn_once
from redbolt._lock.attributes import unexpected
from redbolt._profile.keywords import ConnectKeywords, LockedKeywords, StockKeywords
from redbolt.node import Node, as_node

__all__ = ["checked_defaults"]

_DEFAULTS: Final = frozenset(
    (*ConnectKeywords.__annotations__, *StockKeywords.__annotations__, *LockedKeywords.__annotations__)
)
_OF_ONE_CALL: Final = frozenset((
    "name", "permits", "quotas", "busy", "otherwise", "lock_class", "every", "cron", "tz", "at_least",
    "at_most", "fingerprint", "codec", "on_change",
))  # fmt: skip
"""Parameters of classes and decorators that cannot have a default."""
_OF_CLIENT: Final = frozenset((
    "decode_responses", "encoding", "encoding_errors", "charset", "errors", "socket_timeout",
    "socket_connect_timeout", "socket_keepalive", "socket_keepalive_options", "socket_read_size",
    "retry_on_timeout", "retry_on_error", "max_connections", "single_connection_client",
    "health_check_interval", "client_name", "lib_name", "lib_version", "driver_info", "protocol", "cache",
    "cache_config", "event_dispatcher", "maint_notifications_config", "auto_close_connection_pool",
))  # fmt: skip
"""Keywords of redis-py that change neither the server nor the login."""
_OF_SERVER: Final = frozenset((
    "host", "port", "db", "username", "password", "unix_socket_path", "credential_provider",
    "connection_pool", "connection_class", "redis_connect_func",
))  # fmt: skip


def checked_defaults(servers: tuple[Any, ...], options: Mapping[str, Any]) -> Mapping[str, Any]:
    """The options that are defaults of some class. Log a warning for each other one that is harmless.

    Raises:
        TypeError: no class knows an option, or it asks for another server or login.
    """
    for name in [name for name in options if name not in _DEFAULTS]:
        if name in _OF_ONE_CALL:
            warn_once(f"{name} has no effect as an option of connect(): pass it to the method that takes it")
        elif name in _OF_CLIENT or _repeats_setting(servers, name, options[name]):
            warn_once(f"{name} has no effect as an option of connect(): set it in the URL, or on your client")
        elif _is_of_server(name):
            raise TypeError(
                f"connect() got an unexpected keyword argument {name!r}: put it into the URL, as in"
                " 'rediss://user:password@host:6379/3', or pass a client that has it"
            )
        else:
            raise unexpected("connect()", [name], _DEFAULTS)
    return {name: value for name, value in options.items() if name in _DEFAULTS}


def _is_of_server(name: str) -> bool:
    return name in _OF_SERVER or name.partition("_")[0] == "ssl"


def _repeats_setting(servers: tuple[Any, ...], name: str, value: object) -> bool:
    """Whether a keyword for the server or the login asks for what all these servers have anyway."""
    if not _is_of_server(name):
        return False
    return value is None or all(_setting(as_node(server, False), name) == value for server in servers)


def _setting(node: Node, name: str) -> object:
    if name == "ssl":
        return node.dialer is not None and node.dialer.what == "TLS"
    return getattr(node, "path" if name == "unix_socket_path" else name, None)
