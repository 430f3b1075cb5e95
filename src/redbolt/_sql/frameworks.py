"""What is used of Django's connections and SQLAlchemy's engines to log in. Neither is imported here."""

from __future__ import annotations

from typing import Any, Protocol, TypeGuard

__all__ = ["AlchemyEngine", "AlchemyPooledConnection", "is_django"]

# ---- Django ----


class DjangoConnection(Protocol):
    """Django's wrapper, whose ``connection`` is the driver's."""

    vendor: str
    connection: object

    def get_connection_params(self) -> dict[str, Any]: ...


def is_django(given: object) -> TypeGuard[DjangoConnection]:
    return hasattr(given, "vendor")


# ---- SQLAlchemy ----


class AlchemyPooledConnection(Protocol):
    dbapi_connection: Any  # of the driver that the user has chosen
    driver_connection: object

    def detach(self) -> None: ...


class AlchemyPool(Protocol):
    def recreate(self) -> AlchemyPool: ...

    def connect(self) -> AlchemyPooledConnection: ...


class AlchemyUrl(Protocol):
    database: str | None

    def render_as_string(self, hide_password: bool) -> str: ...


class AlchemyDialect(Protocol):
    name: str
    is_async: bool


class AlchemyEngine(Protocol):
    dialect: AlchemyDialect
    driver: str
    pool: AlchemyPool
    url: AlchemyUrl
