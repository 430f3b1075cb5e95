"""Protocols for the Django and SQLAlchemy objects used to connect. Neither library is imported here."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, MutableSequence
from types import ModuleType
from typing import Any, Protocol, TypeGuard

__all__ = [
    "AlchemyEngine",
    "AlchemyPool",
    "AlchemyPooledConnection",
    "AlchemyUrl",
    "DjangoConnection",
    "DjangoConnections",
    "is_django",
]

# ---- Django ----


class DjangoOperations(Protocol):
    connection: DjangoConnection


class DjangoConnection(Protocol):
    """Django's database wrapper. Its ``connection`` attribute is the driver connection."""

    vendor: str
    alias: str
    settings_dict: dict[str, Any]
    connection: object
    isolation_level: object
    ops: DjangoOperations
    Database: ModuleType
    get_connection_params: Callable[[], dict[str, Any]]
    get_new_connection: Callable[[dict[str, Any]], object]

    def __init__(self, settings_dict: dict[str, Any], alias: str) -> None: ...

    def connect(self) -> None: ...

    def close(self) -> None: ...


class DjangoConnections(Protocol):
    """``django.db.connections``, which maps each alias to the current thread's wrapper."""

    settings: Mapping[str, object]

    def __getitem__(self, alias: str) -> DjangoConnection: ...

    def __setitem__(self, alias: str, wrapper: DjangoConnection) -> None: ...


def is_django(obj: object) -> TypeGuard[DjangoConnection]:
    return hasattr(obj, "vendor")


# ---- SQLAlchemy ----


class AlchemyPooledConnection(Protocol):
    dbapi_connection: Any  # its type depends on the user's driver
    driver_connection: object

    def detach(self) -> None: ...


class AlchemyListeners(Protocol):
    listeners: MutableSequence[object]


class AlchemyPoolHooks(Protocol):
    connect: AlchemyListeners


class AlchemyPool(Protocol):
    dispatch: AlchemyPoolHooks
    _creator: object

    def recreate(self) -> AlchemyPool: ...

    def connect(self) -> AlchemyPooledConnection: ...


class AlchemyUrl(Protocol):
    username: str | None
    password: object
    host: str | None
    port: int | None
    database: str | None
    query: Mapping[str, str | tuple[str, ...]]

    def render_as_string(self, hide_password: bool) -> str: ...


class AlchemyDialectHooks(Protocol):
    do_connect: Iterable[Callable[..., Any]]


class AlchemyDialect(Protocol):
    name: str
    is_async: bool
    dbapi: object
    dispatch: AlchemyDialectHooks

    def create_connect_args(self, url: AlchemyUrl) -> tuple[object, Mapping[str, object]]: ...


class AlchemyEngine(Protocol):
    dialect: AlchemyDialect
    driver: str
    pool: AlchemyPool
    url: AlchemyUrl
