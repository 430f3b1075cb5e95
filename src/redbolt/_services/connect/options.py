"""Validates `connect` options up front. Otherwise, mistakes would surface in later calls, or not at all."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import parse_qsl

from redbolt._base.log import warn_once
from redbolt._locks.redis.base.attributes import unexpected_keyword_error
from redbolt._redis.clients.node import as_node
from redbolt._services.keywords import ConnectKeywords, LockedKeywords, StockKeywords

__all__ = ["checked_defaults"]

_DEFAULTABLE_OPTIONS: Final = frozenset(
    (*ConnectKeywords.__annotations__, *StockKeywords.__annotations__, *LockedKeywords.__annotations__)
)
_PER_CALL_OPTIONS: Final = frozenset((
    "name", "permits", "quotas", "busy", "otherwise", "lock_class", "every", "cron", "tz", "at_least",
    "at_most", "fingerprint", "codec", "on_change",
))  # fmt: skip
"""Parameters that must be passed to each class or decorator. `connect` cannot set a default for them."""
_CLIENT_OPTIONS: Final = frozenset((
    "decode_responses", "encoding", "encoding_errors", "charset", "errors", "socket_timeout",
    "socket_connect_timeout", "socket_keepalive", "socket_keepalive_options", "socket_read_size",
    "retry_on_timeout", "retry_on_error", "max_connections", "single_connection_client",
    "health_check_interval", "client_name", "lib_name", "lib_version", "driver_info", "protocol", "cache",
    "cache_config", "event_dispatcher", "maint_notifications_config", "auto_close_connection_pool",
))  # fmt: skip
"""redis-py keywords that affect neither the choice of server nor the credentials."""
_SERVER_OPTIONS: Final = frozenset((
    "host", "port", "db", "username", "password", "unix_socket_path", "credential_provider",
    "connection_pool", "connection_class", "redis_connect_func",
))  # fmt: skip


def checked_defaults(servers: tuple[Any, ...], options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the `connect` options that are valid defaults for at least one class.

    Options that can safely be ignored are dropped with a warning.

    Raises:
        TypeError: an option is unknown, belongs to a method, or conflicts
            with the server's address or credentials.
    """
    for name in [name for name in options if name not in _DEFAULTABLE_OPTIONS]:
        if name in _PER_CALL_OPTIONS:
            raise TypeError(f"connect() takes no default for {name}: move it to the method that takes it")
        if name in _CLIENT_OPTIONS:
            warn_once(f"{name} has no effect as an option of connect(): move it to the URL or your client")
        elif name not in _SERVER_OPTIONS and name.partition("_")[0] != "ssl":
            raise unexpected_keyword_error("connect()", [name], _DEFAULTABLE_OPTIONS)
        elif options[name] not in (None, "") and not all(
            _has_setting(server, name, options[name]) for server in servers
        ):
            raise TypeError(
                f"connect() got an unexpected keyword argument {name!r}: put it into the URL, as in"
                " 'rediss://user:password@host:6379/3', or pass a client with that setting"
            )
    return {name: value for name, value in options.items() if name in _DEFAULTABLE_OPTIONS}


def _has_setting(server: Any, name: str, value: object) -> bool:
    """Return whether the server's URL or client already sets the option ``name`` to ``value``.

    ``value`` may be the string form of the setting, for example if it comes from an environment variable.
    """
    node = as_node(server, False)
    query = dict(parse_qsl(server.partition("?")[2])) if isinstance(server, str) else {}
    is_tls = node.dialer is not None and node.dialer.what == "TLS"
    renamed = {"ssl": is_tls, "unix_socket_path": node.path, "username": node.username or "default"}
    setting = renamed.get(name, getattr(node, name, query.get(name)))

    text = value.decode(errors="replace") if isinstance(value, bytes) else str(value)
    if name in ("host", "ssl", "ssl_check_hostname"):
        return setting == value or str(setting).lower() == text.lower()
    return setting is not None and str(setting) == text
