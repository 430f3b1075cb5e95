"""Converts the connection settings of a URL or client to the arguments of a `Node`.

The client and its pool are not used. Only the settings that the pool would give to a new connection are read,
so clients for asyncio work too.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from inspect import iscoroutinefunction
from typing import Any

from redis.client import Redis
from redis.connection import Connection, SSLConnection
from redis.credentials import CredentialProvider
from redis.exceptions import RedisError

from redbolt._redis.clients.client_types import (
    connection_modules,
    describe_unsupported,
    is_client,
    is_cluster,
    is_glide,
    is_pipeline,
    library_of,
)
from redbolt._redis.clients.dialer import Dialer
from redbolt._redis.clients.discovery import ConnectionSettings
from redbolt._redis.clients.fakes import fake_settings, is_fake
from redbolt._redis.clients.key_names import KeyForm, key_form, key_form_in_cluster
from redbolt._redis.clients.pinned import PinnedConnection
from redbolt._redis.clients.providers import with_wrapped_provider
from redbolt._redis.clients.tls_settings import TlsSettings
from redbolt._redis.clients.url_typos import options_may_be_secret
from redbolt._redis.clients.urls import (
    HIDDEN_OPTIONS,
    check_single_url,
    normalize_url,
    option_names,
    read_url,
    warn_of_conflicts,
)
lazy from redbolt._redis.clients.cluster import cluster_of_client, read_cluster_url
lazy from redbolt._redis.clients.cluster_hooks import without_library_hook
lazy from redbolt._redis.clients.glide import read_glide_settings
lazy from redbolt._redis.clients.sentinel import primary_of_pool, read_sentinel_url

__all__ = ["settings_of_client", "settings_of_url"]

_ADDRESS_OPTIONS = frozenset({"host", "port", "path", "db"})
_SUPPORTED_OPTIONS = _ADDRESS_OPTIONS | {
    "client_name", "password", "protocol", "socket_connect_timeout", "socket_timeout", "username",
}  # fmt: skip
# Options that affect neither which server is used nor what a lock does there: reading and writing, caching,
# retries, the pool, and the library name that the client reports.
_IGNORED_OPTIONS = frozenset({
    "cache_allow_list", "cache_deny_list", "cache_enabled", "cache_max_size", "cache_policy", "cache_ttl",
    "client_cache", "command_packer", "decode_responses", "driver_info", "encoding", "encoding_errors",
    "event_dispatcher", "health_check_interval", "himport_registry", "legacy_responses", "lib_name",
    "lib_version", "maint_notifications_config", "maint_notifications_pool_handler",
    "maintenance_notification_hash", "maintenance_state", "max_connections",
    "orig_host_address", "orig_socket_connect_timeout", "orig_socket_timeout",
    "oss_cluster_maint_notifications_handler", "otel_config", "parser_class", "retry", "retry_on_error",
    "retry_on_timeout", "socket_keepalive", "socket_keepalive_options", "socket_read_size", "timeout",
})  # fmt: skip
# Options that are not passed to connections that redbolt creates: it does its own retries and uses no cache.
_DROPPED_OPTIONS = _IGNORED_OPTIONS - {
    "command_packer", "decode_responses", "driver_info", "encoding", "encoding_errors", "lib_name",
    "lib_version", "parser_class", "socket_keepalive", "socket_keepalive_options", "socket_read_size",
}  # fmt: skip
_TLS_HINT = "remove it, and for TLS, begin the URL with rediss://, sentinels:// or clusters://"
_CONNECTION_CLASS_NAMES = ("Connection", "SSLConnection", "UnixDomainSocketConnection")
# Seconds; a connect timeout of at least this is ignored, since the lock's own timeout is never longer.
_MAX_CONNECT_TIMEOUT = 5.0


# ---- URLs ----


def settings_of_url(url: str) -> dict[str, Any]:
    """Read the settings of a ``redis://``, ``rediss://``, ``unix://``, ``sentinel://`` or ``cluster://`` URL.

    Raises:
        ValueError: the URL is invalid, has another scheme, or has an option that a lock cannot honour.
    """
    url = normalize_url(url)
    check_single_url(url)
    scheme = url.partition("://")[0]
    if "sentinel" in scheme or "cluster" in scheme:
        found = read_sentinel_url(url) or read_cluster_url(url)
        if found is not None:
            return {**_settings_of_server_url(found[0], url), "discovery": found[1]}
    return _settings_of_server_url(url, url)


def _settings_of_server_url(url: str, typed: str) -> dict[str, Any]:
    """Read the URL of one server. ``typed`` is the user's URL, from which it was derived."""
    settings = read_url(url)
    cls = settings.pop("connection_class", Connection)
    if url.startswith("unix://") and not settings.get("path"):
        raise ValueError("a unix:// URL needs the path of the socket")
    if "ssl" in settings:
        raise ValueError(f"the URL has the option ssl, which a lock does not support: {_TLS_HINT}")
    dialer = None
    if cls is SSLConnection:
        dialer = _create_dialer(SSLConnection, settings, "TLS")
        dialer = _with_native_tls(_check_dialer(dialer, typed), settings)
    elif unknown := settings.keys() - _SUPPORTED_OPTIONS - _IGNORED_OPTIONS:
        raise ValueError(f"the URL has options that a lock does not support: {option_names(typed, unknown)}")
    warn_of_conflicts(url)
    return _node_arguments({"host": "", **settings}, dialer)


# ---- clients ----


def settings_of_client(client: Any, make_node: Callable[..., ConnectionSettings]) -> dict[str, Any]:
    """Read the settings that a client's pool would give to a new connection, and how the client writes keys.

    ``make_node`` converts such settings to a `ConnectionSettings`, if the primary must be found among several
    servers.

    Raises:
        TypeError: the client is not supported, for example a pipeline or a mock.
        ValueError: a client for asyncio has a setting that cannot be used outside an event loop.
    """
    if is_cluster(client):
        return _settings_of_cluster(client)
    if is_glide(client):
        return _settings_of_glide(client, make_node)
    library = library_of(client)
    settings = _settings_of_plain_client(client)
    return {**settings, "library": library, "key_form": key_form(client)}


def _settings_of_glide(given: Any, make_node: Callable[..., ConnectionSettings]) -> dict[str, Any]:
    source = read_glide_settings(given)
    settings = _convert_connection(given, source.connection_class, source.connection_kwargs)
    if getattr(getattr(given, "compression", None), "enabled", False):
        settings["key_form"] = KeyForm(compresses=True)
    if source.seeds is not None:
        settings |= {"discovery": source.seeds, "host": "cluster"}
        settings.pop("port")
    elif source.primary is not None:
        settings["discovery"] = source.primary(make_node(**settings))
    return settings


def _settings_of_cluster(client: Any) -> dict[str, Any]:
    library = library_of(client)
    found = cluster_of_client(client)
    if found is None:
        raise TypeError(describe_unsupported(client))
    source, seeds = found
    settings = without_library_hook(client, source.connection_kwargs)
    settings["host"] = "cluster"
    settings.pop("port", None)  # each server has its own port
    form = key_form_in_cluster(client, settings)
    found_settings = _convert_connection(client, source.connection_class, settings)
    return {**found_settings, "discovery": seeds, "library": library, "key_form": form}


def _settings_of_plain_client(client: Any) -> dict[str, Any]:
    if not is_client(client) or is_pipeline(client):
        raise TypeError(describe_unsupported(client))
    if is_fake(client):
        return fake_settings(client)
    pool = client.connection_pool
    modules = [module for pair in connection_modules() for module in pair if module is not None]
    pools = tuple(module.ConnectionPool for module in modules)
    if not issubclass(type(pool), pools):
        raise TypeError(
            describe_unsupported(pool).replace("is not supported", "does not connect to a single server")
        )
    if any("Sentinel" in base.__name__ for base in type(pool).__mro__):
        return _settings_of_sentinel_pool(pool, modules)
    return _convert_connection(client, pool.connection_class, pool.connection_kwargs)


def _settings_of_sentinel_pool(pool: Any, modules: list[Any]) -> dict[str, Any]:
    found = primary_of_pool(pool, _DROPPED_OPTIONS)
    if found is None:
        raise TypeError(
            describe_unsupported(pool).replace("is not supported", "uses custom server discovery")
        )
    name, settings, primary = found
    module = next(module for module in modules if issubclass(type(pool), module.ConnectionPool))
    return {**_convert_connection(pool, getattr(module, name), settings), "discovery": primary}


def _convert_connection(client: Any, cls: Any, settings: Any) -> dict[str, Any]:
    """Convert a connection class and its settings to the arguments of a `Node`."""
    if not isinstance(cls, type) or not isinstance(settings, Mapping):
        raise TypeError(f"a {type(client).__name__} whose pool has no connection class is not supported")
    is_async = any(issubclass(cls, module.AbstractConnection) for _, module in connection_modules() if module)
    if is_async:
        cls, settings = _to_sync_connection(cls, settings)
    if (reason := _unsupported_setting(cls, settings)) is None:
        return _node_arguments(settings, None)
    dialer = _create_dialer(cls, settings, reason)
    return _node_arguments(
        settings, _with_native_tls(_check_dialer(dialer) if is_async else dialer, settings)
    )


def _to_sync_connection(cls: type, settings: Mapping[str, Any]) -> tuple[type, Mapping[str, Any]]:
    """Convert an asyncio connection class and its settings to their sync equivalents.

    When redbolt connects through a client's connection class, it always does so in a thread.

    Raises:
        ValueError: the class or a setting has no equivalent for threads.
    """
    pairs = [
        (pair, name)
        for pair in connection_modules()
        if pair[1] is not None
        for name in _CONNECTION_CLASS_NAMES
    ]
    sync_class = next((getattr(pair[0], name) for pair, name in pairs if getattr(pair[1], name) is cls), None)
    if sync_class is None:
        raise ValueError(
            f"a lock cannot connect through {cls.__name__}, a connection class for asyncio: give a URL, or"
            " a blocking client with such a class"
        )
    for name in ("redis_connect_func", "valkey_connect_func"):
        if settings.get(name) is not None:
            raise ValueError(f"a lock cannot call the {name} of an asyncio client: give a blocking client")
    provider = settings.get("credential_provider")
    if provider is not None:
        get = getattr(type(provider), "get_credentials", None)
        if get is None or get is CredentialProvider.get_credentials or iscoroutinefunction(get):
            name = type(provider).__name__
            raise ValueError(f"a credential provider needs the method get_credentials(), which {name} lacks")
    settings = with_wrapped_provider(settings, for_asyncio=True)
    return sync_class, {name: value for name, value in settings.items() if name != "parser_class"}


def _with_native_tls(dialer: Dialer, settings: Mapping[str, Any]) -> Dialer:
    """Attach native TLS settings to the dialer, if the native engine supports all the given options."""
    if dialer.what != "TLS":
        return dialer
    given = {name for name, value in settings.items() if value}
    unknown = given - _SUPPORTED_OPTIONS - _IGNORED_OPTIONS
    if any(not name.startswith("ssl_") and not _is_default_option(name, settings[name]) for name in unknown):
        return dialer
    try:
        return replace(dialer, tls=TlsSettings.of(dialer.make(), given))
    except AttributeError, TypeError, ValueError, RedisError:
        return dialer  # the client's connection class will report the error


def _check_dialer(dialer: Dialer, url: str = "") -> Dialer:
    """Return the dialer if its connection class accepts the options of the URL or client.

    Raises:
        ValueError: the class does not accept them.
    """
    try:
        dialer.make()  # creates the connection object without connecting
        return dialer
    except (TypeError, ValueError, RedisError) as error:
        problem = dialer.scrubbed(str(error))

    if "keyword argument" in problem and options_may_be_secret(url):
        problem = HIDDEN_OPTIONS
    owner = "the URL" if url else "the client"
    raise ValueError(f"{owner} has options that a lock does not support: {problem}")


def _unsupported_setting(cls: type, settings: Mapping[str, Any]) -> str | None:
    """Return the setting that only the client's own connection class can honour, or None."""
    modules = [module for module, _ in connection_modules()]
    if cls is PinnedConnection or cls in [module.SSLConnection for module in modules]:
        return "TLS"
    if cls not in [x for module in modules for x in (module.Connection, module.UnixDomainSocketConnection)]:
        return f"the client's connection class {cls.__name__}"
    if settings.get("credential_provider") is not None:
        return "a credential provider"
    for name, value in settings.items():
        if (
            value is not None
            and name not in _SUPPORTED_OPTIONS | _IGNORED_OPTIONS
            and not _is_default_option(name, value)
        ):
            return f"the client's {name}"
    return None


def _is_default_option(name: str, value: object) -> bool:
    """Whether redis-py or valkey-py passes this option by default. Their later versions may add options."""
    default = Redis().connection_pool.connection_kwargs.get(name)
    if default is not None and type(default) is type(value) and (default == value or not callable(value)):
        return True
    valkey = sys.modules.get("valkey")
    return valkey is not None and bool(value == valkey.Valkey().connection_pool.connection_kwargs.get(name))


def _create_dialer(cls: type, settings: Mapping[str, Any], reason: str) -> Dialer:
    arguments = {
        name: value
        for name, value in settings.items()
        if name not in _DROPPED_OPTIONS and type(value) is not object  # a bare object means "not given"
    }
    # Disable CLIENT SETINFO. It costs two round trips, and one server implementation disconnects on it.
    for name in ("driver_info", "lib_name", "lib_version"):
        if name in arguments:
            arguments[name] = None
    if cls in (SSLConnection, PinnedConnection) or arguments.get("protocol", 0) is None:
        arguments["protocol"] = arguments.get("protocol") or 2  # RESP2 needs no HELLO
    return Dialer(cls, tuple(arguments.items()), reason)


# ---- shared by URLs and clients ----


def _node_arguments(settings: Mapping[str, Any], dialer: Dialer | None) -> dict[str, Any]:
    """Return the arguments of a `Node`, converted to the types that it expects."""
    found: dict[str, Any] = {"dialer": dialer}
    for name in ("host", "username", "password", "client_name"):
        if settings.get(name):  # clients treat an empty value as not given
            found[name] = _to_str(settings[name])
    if settings.get("path") is not None:
        found["path"] = os.fsdecode(settings["path"])
    elif "host" in settings and not settings["host"]:
        raise ValueError(
            "the URL or client has an empty host, so each machine would lock on its own server: check the"
            " setting that names the host, or write localhost"
        )
    for name in ("port", "db"):
        if settings.get(name) is not None:
            found[name] = _int_option(settings, name)
    protocol = _int_option(settings, "protocol") if settings.get("protocol") else 2
    if protocol != 2:  # 2 is the default, so it is left out
        found["protocol"] = protocol
    if settings.get("socket_timeout") is not None:
        found["socket_timeout"] = settings["socket_timeout"]
    connect_timeout = settings.get("socket_connect_timeout")
    if connect_timeout is not None and connect_timeout < _MAX_CONNECT_TIMEOUT:
        found["connect_timeout"] = connect_timeout
    return found


def _int_option(settings: Mapping[str, Any], name: str) -> int:
    try:
        return int(settings[name])
    except TypeError, ValueError:
        pass  # the message of this error would show the value
    raise ValueError(f"{name} must be a whole number")


def _to_str(value: object) -> str:
    return value.decode() if isinstance(value, bytes) else str(value)
