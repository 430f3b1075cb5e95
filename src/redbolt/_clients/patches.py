"""Detects when a test or a subclass has replaced a method that a client uses to send commands.

redbolt's own connections would bypass such a method. Wrappers from tracing libraries are ignored.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from operator import attrgetter
from types import FunctionType, MethodType
from typing import Any, Final, NamedTuple

from redbolt._clients.client_types import is_cluster
from redbolt._clients.key_names import sends_keys_unchanged

__all__ = ["Origin", "origin_of", "replaced_method"]

_OF_CLIENTS: Final = frozenset({
    "_execute_command", "_send_command_parse_response", "evalsha", "execute_command", "get", "get_encoder",
    "parse_response", "set",
})  # fmt: skip
_OF_POOLS: Final = frozenset({"get_connection", "get_encoder"})
_ON_CLIENT_OBJECTS: Final = _OF_CLIENTS - {"get_encoder"}
_ON_POOL_OBJECTS: Final = _OF_POOLS - {"get_encoder"}
_OF_CONNECTIONS: Final = frozenset(
    {"_connect", "connect", "read_response", "send_command", "send_packed_command"}
)
_LIBRARIES: Final = frozenset({"redis", "valkey"})
_TRACERS: Final = frozenset({
    "ddtrace", "elasticapm", "instana", "newrelic", "opentelemetry", "redbolt", "scout_apm", "sentry_sdk",
    "skywalking",
})  # fmt: skip
_MOST: Final = 256  # the maximum number of cache entries


class Origin(IntEnum):
    """Where the implementation of a method comes from."""

    LIBRARY = 0  # the client library, possibly wrapped by known tracers
    WRAPPED = 1  # the client library, inside an unknown wrapper that sets ``__wrapped__``
    FOREIGN = 2


class _Verdict(NamedTuple):
    """The cached result of inspecting the classes of a client, its pool and its connections.

    Attributes:
        read: returns the current methods of these classes. The result is valid while they equal ``methods``.
        replaced: the name of a replaced method, or an empty string.
    """

    read: Callable[[], tuple[Any, ...]]
    methods: tuple[Any, ...]
    replaced: str


_verdicts: dict[tuple[type, type, Any], _Verdict] = {}


def origin_of(method: Any) -> Origin:
    """Unwrap a method, and return where its implementation comes from."""
    origin = Origin.LIBRARY
    while True:
        if type(method) is MethodType:
            method = method.__func__
        # Wrappers from the wrapt package are objects that store their function in `_self_wrapper`.
        function = method if type(method) is FunctionType else getattr(method, "_self_wrapper", None)
        package = _package_of(function) or type(method).__module__.partition(".")[0]
        wrapped = getattr(method, "__wrapped__", None)
        if package in _LIBRARIES:
            return origin
        if wrapped is None or hasattr(method, "mock_calls"):
            return origin if package in _TRACERS else Origin.FOREIGN
        if package not in _TRACERS:
            origin = Origin.WRAPPED
        method = wrapped


def _package_of(function: Any) -> str:
    """Return the package that defines a function. Use its globals, because wrappers copy ``__module__``."""
    names = getattr(function, "__globals__", None)
    return str(names.get("__name__")).partition(".")[0] if isinstance(names, dict) else ""


def replaced_method(client: Any, pool: Any) -> str:
    """Return the name of a replaced method of a client, its pool or its connections, or an empty string.

    Args:
        client: a client of redis-py or valkey-py.
        pool: its pool; None for a cluster client.
    """
    key = type(client), type(pool), getattr(pool, "connection_class", None)
    verdict = _verdicts.get(key)
    if verdict is None or verdict.read() != verdict.methods:
        if len(_verdicts) >= _MOST:
            _verdicts.clear()
        verdict = _verdicts[key] = _examine(client, key[1], _library_class(key[2]))
    if verdict.replaced:
        return verdict.replaced

    if not _ON_CLIENT_OBJECTS.isdisjoint(vars(client)) and (name := _replaced_on(client, _ON_CLIENT_OBJECTS)):
        return name
    return _replaced_on(pool, _ON_POOL_OBJECTS) if pool is not None and "get_connection" in vars(pool) else ""


def _replaced_on(thing: object, names: frozenset[str]) -> str:
    """Return the name of a method that was replaced on the instance, or an empty string."""
    attributes = vars(thing)
    found = (name for name in sorted(names & attributes.keys()) if origin_of(attributes[name]))
    return next(found, "")


def _library_class(kind: Any) -> type:
    """Return the library class from which a connection class derives.

    Overrides in the subclass need no check, because the engine connects through that subclass too.
    """
    bases = getattr(kind, "__mro__", ())
    return next((base for base in bases if base.__module__.partition(".")[0] in _LIBRARIES), object)


def _examine(client: Any, pool: type, connection: type) -> _Verdict:
    kind = type(client)
    watched = (kind, _OF_CLIENTS), (pool, _OF_POOLS), (connection, _OF_CONNECTIONS)
    names = [[name for name in sorted(names) if hasattr(owner, name)] for owner, names in watched]
    of_client, of_pool, of_connection = (attrgetter("__name__", *each) for each in names)

    def read() -> tuple[Any, ...]:
        return of_client(kind), of_pool(pool), of_connection(connection)

    pairs = zip((kind, pool, connection), names, strict=True)
    origin, name = max((origin_of(getattr(owner, name)), name) for owner, each in pairs for name in each)
    is_harmless = origin is Origin.LIBRARY or (
        origin is Origin.WRAPPED and not is_cluster(client) and sends_keys_unchanged(client)
    )
    return _Verdict(read, read(), "" if is_harmless else name)
