"""Recognizes the clients of redis-py, valkey-py and valkey-glide without importing the last two."""

from __future__ import annotations

import re
import sys
from functools import lru_cache
from typing import Any, Protocol

import redis.asyncio.client
import redis.asyncio.connection
import redis.connection
from redis.client import Pipeline, Redis

lazy from redbolt._base.versions import require_version

__all__ = [
    "DatabaseClient",
    "GlideConfiguration",
    "RedisClient",
    "SessionClient",
    "connection_modules",
    "describe_unsupported",
    "has_client_settings",
    "has_one_connection",
    "is_client",
    "is_cluster",
    "is_database",
    "is_glide",
    "is_pipeline",
    "library_of",
    "unwrap_client",
]

_CONNECTION_MODULES = ((redis.connection, redis.asyncio.connection),)
_CLIENT_CLASSES = (Redis, redis.asyncio.client.Redis)
_PIPELINE_CLASSES = (Pipeline, redis.asyncio.client.Pipeline)
_FORWARDED_COMMANDS = ("set", "get", "evalsha")
_DATABASE_URL = re.compile(r"\s*(postgres|postgresql|postgis|mysql|mariadb)(\+\w+)?://", re.IGNORECASE)
_DATABASE_CLIENTS = (
    ("django.db.backends.base.base", "BaseDatabaseWrapper"),
    ("sqlalchemy.engine", "Engine"),
    ("sqlalchemy.ext.asyncio", "AsyncEngine"),
)


class RedisClient(Protocol):
    """A client of redis-py or valkey-py: sync or asyncio, for one server or a cluster."""

    def execute_command(self, *args: Any, **options: Any) -> Any: ...


class GlideConfiguration(Protocol):
    """The configuration of a valkey-glide client."""

    addresses: Any
    use_tls: Any


class _KazooClient(Protocol):
    def ensure_path(self, *args: Any, **options: Any) -> Any: ...


class _DjangoConnection(Protocol):
    def get_connection_params(self) -> Any: ...


class _SqlAlchemyEngine(Protocol):
    def raw_connection(self) -> Any: ...


type DatabaseClient = _DjangoConnection | _SqlAlchemyEngine
"""A Django connection or an SQLAlchemy engine."""
type SessionClient = _KazooClient | DatabaseClient
"""A client for ZooKeeper or an SQL database."""


def is_database(obj: object) -> bool:
    """Return whether an object is the URL of an SQL database or a `DatabaseClient`. Imports no library."""
    if isinstance(obj, str):
        return _DATABASE_URL.match(obj) is not None
    classes = tuple(getattr(sys.modules.get(module), name, ()) for module, name in _DATABASE_CLIENTS)
    return isinstance(obj, classes) or obj is getattr(sys.modules.get("django.db"), "connection", ...)


def connection_modules() -> tuple[tuple[Any, Any], ...]:
    """Return a (sync, asyncio) pair of connection modules for redis-py, and for valkey-py if it is loaded."""
    valkey = sys.modules.get("valkey.connection")
    for_asyncio = sys.modules.get("valkey.asyncio.connection")
    return _CONNECTION_MODULES if valkey is None else (*_CONNECTION_MODULES, (valkey, for_asyncio))


def is_client(obj: object) -> bool:
    """Return whether an object is a ``redis.Redis`` or ``valkey.Valkey`` client, for threads or for asyncio.
    Instances of derived classes count.
    """
    return _is_client_class(type(obj))  # type: ignore[arg-type]  # a mock can deceive isinstance()


@lru_cache
def _is_client_class(cls: type) -> bool:
    return issubclass(cls, (*_CLIENT_CLASSES, *_valkey_classes("Valkey")))


def is_pipeline(client: object) -> bool:
    """Return whether a client is a pipeline, which only collects commands."""
    cls = type(client)
    return (
        issubclass(cls, (*_PIPELINE_CLASSES, *_valkey_classes("Pipeline")))
        or cls.__name__ == "ClusterPipeline"
    )


def has_one_connection(client: object) -> bool:
    """Return whether a client keeps a single connection, whose state commands such as SELECT can change."""
    attributes = vars(client)
    return attributes.get("connection") is not None or attributes.get("single_connection_client") is True


def unwrap_client(wrapper: Any) -> Any:
    """Return the client to which a wrapper, such as Flask-Redis or a lazy proxy, forwards its commands.

    Return None if there is no such client, or if the wrapper intercepts a command that locks use.
    """
    if issubclass(type(wrapper), (str, bytes, list, tuple)):  # `isinstance` is slow to say no
        return None
    try:
        client = wrapper.execute_command.__self__
        if client is wrapper or not (is_client(client) or is_cluster(client)):
            return None
        for name in _FORWARDED_COMMANDS:
            if getattr(wrapper, name).__self__ is not client:
                return None
    except Exception:  # a lazy proxy may raise if its client is not configured yet
        return None
    return client


def library_of(client: Any) -> str:
    """Return the library that a client or a cluster client belongs to: "redis" or "valkey".

    Raises:
        ImportError: valkey-py is too old.
    """
    is_valkey = any(base.__module__.startswith("valkey.") for base in type(client).__mro__)
    if not is_valkey:
        return "redis"
    require_version("valkey")
    return "valkey"


def _valkey_classes(name: str) -> list[type]:
    """Return the valkey-py classes of this name, for threads and for asyncio, if their modules are loaded."""
    modules = [sys.modules.get(path) for path in ("valkey.client", "valkey.asyncio.client")]
    return [vars(module)[name] for module in modules if module is not None and name in vars(module)]


def _is_django_cache(obj: object) -> bool:
    """Return whether an object is a cache backend, or the proxy for the default one. Imports no library."""
    module = sys.modules.get("django.core.cache")
    return module is not None and (obj is module.cache or isinstance(obj, module.BaseCache))


def describe_unsupported(obj: object) -> str:
    """Return an error message that says why an object cannot be used as a server, and what to pass."""
    cls = type(obj)
    names = [f"{base.__module__}.{base.__qualname__}" for base in cls.__mro__]
    names = [name for name in names if ".commands." not in name]
    if cls.__module__.startswith("glide"):
        return f"a {cls.__name__} of valkey-glide is not supported: pass its configuration"
    if _is_django_cache(obj):
        return (
            "a Django cache is not supported: pass the URL from its LOCATION setting, or with django-redis,"
            " get_redis_connection()"
        )
    if cls.__name__.endswith("Lock") and hasattr(cls, "acquire"):
        return (
            f"expected a server, not a {cls.__name__}: for one lock on several servers, use"
            " RedLock([url1, url2, url3], name); to hold several locks together, use MultiLock(lock1, lock2)"
        )
    for fragment, hint in (
        ("Cluster", "this client was not initialized; pass the URL of the cluster, cluster://host:port"),
        ("entinel", "pass the URL of the sentinels, sentinel://host1,host2,host3/name"),
        ("Pipeline", "pass the client itself, not its pipeline"),
        ("ConnectionPool", "pass the client itself, not its pool"),
    ):
        if any(fragment in name and name.startswith(("redis.", "valkey.")) for name in names):
            if hasattr(cls, "register_script") or "SentinelConnectionPool" in cls.__name__:
                hint += ", or use redbolt.compat.redis_py.Lock, which sends its commands through your client"
            return f"a {cls.__name__} is not supported: {hint}"
    text = f"expected a URL, a redis.Redis or valkey.Valkey client, or a redbolt.Node, not {cls.__name__}"
    if hasattr(cls, "__getattr__") and not cls.__module__.startswith(("unittest.", "pydantic")):
        return f"{text}: a wrapper must be initialized and must only forward commands; pass the client"
    if hasattr(cls, "get_secret_value"):
        return f"{text}: pass url.get_secret_value()"
    return f"{text}: pass str(url)" if any(name.lower().endswith("url") for name in names) else text


def is_cluster(client: object) -> bool:
    """Return whether an object is a cluster client of redis-py or valkey-py, for threads or for asyncio."""
    return _is_cluster_class(type(client))  # type: ignore[arg-type]


@lru_cache
def _is_cluster_class(cls: type) -> bool:
    return any(
        base.__name__ in ("RedisCluster", "ValkeyCluster") and base.__module__.endswith(".cluster")
        for base in cls.__mro__
    )


def is_glide(obj: object) -> bool:
    """Return whether an object is a valkey-glide client configuration."""
    cls = type(obj)
    return cls.__module__.startswith("glide") and cls.__name__ in (
        "GlideClientConfiguration", "GlideClusterClientConfiguration",
    )  # fmt: skip


def has_client_settings(obj: object) -> bool:
    """Return whether an object is a client, a forwarding wrapper, or a valkey-glide configuration."""
    return is_client(obj) or is_cluster(obj) or is_glide(obj) or unwrap_client(obj) is not None
