"""Detects when a test or a subclass has replaced a method that a client uses to send commands.

redbolt's own connections would bypass such a method. Wrappers from tracing libraries are ignored.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from operator import attrgetter
from types import FunctionType, MethodType
from typing import Any, Final, NamedTuple

from redbolt._redis.clients.client_types import is_cluster
from redbolt._redis.clients.key_names import sends_keys_unchanged

__all__ = ["Origin", "origin_of", "replaced_method"]

_CLIENT_METHODS: Final = frozenset({
    "_execute_command", "_send_command_parse_response", "evalsha", "execute_command", "get", "get_encoder",
    "parse_response", "set",
})  # fmt: skip
_POOL_METHODS: Final = frozenset({"get_connection", "get_encoder"})
_CLIENT_INSTANCE_METHODS: Final = _CLIENT_METHODS - {"get_encoder"}
_POOL_INSTANCE_METHODS: Final = _POOL_METHODS - {"get_encoder"}
_CONNECTION_METHODS: Final = frozenset(
    {"_connect", "connect", "read_response", "send_command", "send_packed_command"}
)
_LIBRARIES: Final = frozenset({"redis", "valkey"})
_TRACERS: Final = frozenset({
    "ddtrace", "elasticapm", "instana", "newrelic", "opentelemetry", "redbolt", "scout_apm", "sentry_sdk",
    "skywalking",
})  # fmt: skip
_MAX_CACHE_SIZE: Final = 256  # the maximum number of cache entries


class Origin(IntEnum):
    """Where the implementation of a method comes from."""

    LIBRARY = 0  # the client library, possibly wrapped by known tracers
    WRAPPED = 1  # the client library, inside an unknown wrapper that sets ``__wrapped__``
    FOREIGN = 2


class _Inspection(NamedTuple):
    """The cached result of inspecting the classes of a client, its pool and its connections.

    Attributes:
        read_methods: returns the current methods of these classes. The result is valid while they equal
            ``methods``.
        replaced: the name of a replaced method, or an empty string.
    """

    read_methods: Callable[[], tuple[Any, ...]]
    methods: tuple[Any, ...]
    replaced: str


_inspections: dict[tuple[type, type, Any], _Inspection] = {}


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
    inspection = _inspections.get(key)
    if inspection is None or inspection.read_methods() != inspection.methods:
        if len(_inspections) >= _MAX_CACHE_SIZE:
            _inspections.clear()
        inspection = _inspections[key] = _inspect_classes(client, key[1], _library_class(key[2]))
    if inspection.replaced:
        return inspection.replaced

    if not _CLIENT_INSTANCE_METHODS.isdisjoint(vars(client)) and (
        name := _replaced_on_instance(client, _CLIENT_INSTANCE_METHODS)
    ):
        return name
    return (
        _replaced_on_instance(pool, _POOL_INSTANCE_METHODS)
        if pool is not None and "get_connection" in vars(pool)
        else ""
    )


def _replaced_on_instance(obj: object, names: frozenset[str]) -> str:
    """Return the name of a method that was replaced on the instance, or an empty string."""
    attributes = vars(obj)
    found = (name for name in sorted(names & attributes.keys()) if origin_of(attributes[name]))
    return next(found, "")


def _library_class(cls: Any) -> type:
    """Return the library class from which a connection class derives.

    Overrides in the subclass need no check, because the engine connects through that subclass too.
    """
    bases = getattr(cls, "__mro__", ())
    return next((base for base in bases if base.__module__.partition(".")[0] in _LIBRARIES), object)


def _inspect_classes(client: Any, pool: type, connection: type) -> _Inspection:
    cls = type(client)
    watched = (cls, _CLIENT_METHODS), (pool, _POOL_METHODS), (connection, _CONNECTION_METHODS)
    names = [[name for name in sorted(names) if hasattr(owner, name)] for owner, names in watched]
    client_getter, pool_getter, connection_getter = (
        attrgetter("__name__", *method_names) for method_names in names
    )

    def read_methods() -> tuple[Any, ...]:
        return client_getter(cls), pool_getter(pool), connection_getter(connection)

    pairs = zip((cls, pool, connection), names, strict=True)
    origin, name = max(
        (origin_of(getattr(owner, name)), name) for owner, method_names in pairs for name in method_names
    )
    is_harmless = origin is Origin.LIBRARY or (
        origin is Origin.WRAPPED and not is_cluster(client) and sends_keys_unchanged(client)
    )
    return _Inspection(read_methods, read_methods(), "" if is_harmless else name)
