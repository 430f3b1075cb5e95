"""Where a database is and how to log in, from a URL, a connection of Django or an engine of SQLAlchemy."""

from __future__ import annotations

import re
from functools import lru_cache, partial
from importlib import import_module
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from redbolt._clients.client_types import is_database
from redbolt._sql.dialect import Connection, Dialect, Settings
from redbolt._sql.frameworks import AlchemyEngine, is_django

__all__ = ["Address", "read_address"]

_FORMS: Final = "postgresql://user:password@host/database or mysql://user:password@host/database"


class Address(NamedTuple):
    """A database.

    Attributes:
        kind: "postgresql" or "mysql".
        settings: the arguments of the driver.
        shown: for messages; it has no password.
        table: differs for addresses that may lead to different tables.
        key: equal for addresses that may share connections.
        engine: opens the connections, so that its hooks run; None to use the settings.
        schema: where the table is; None for the default of the session.
    """

    kind: str
    settings: Settings
    shown: str
    table: str
    key: object
    engine: AlchemyEngine | None = None
    schema: str | None = None

    @property
    def dialect(self) -> Dialect:
        """The module of its kind."""
        return _dialect(self.kind)

    def connect(self) -> Connection:
        """Open a connection that belongs to no pool. Blocks."""
        borrow = None if self.engine is None else partial(_borrow, self.engine)
        return self.dialect.Connection(self.settings, borrow)


def _borrow(engine: AlchemyEngine) -> object:
    pooled = engine.pool.recreate().connect()  # works even while the engine's pool is exhausted
    pooled.detach()
    return pooled.dbapi_connection


@lru_cache
def _dialect(kind: str) -> Dialect:
    return import_module(f"redbolt._sql.{kind}")  # each needs its own extra


def read_address(given: Any, schema: str | None = None) -> Address:
    """Read the settings. Nothing is sent, and the message of an error shows no password."""
    address = _of_database(given)
    return address if schema is None else _in_schema(address, schema)


def _in_schema(address: Address, schema: str) -> Address:
    return address._replace(schema=schema, table=f"{address.table} {schema!r}", key=(address.key, schema))


def _of_database(given: Any) -> Address:
    if isinstance(given, str):
        return _of_url(given)
    if not is_database(given):
        raise TypeError(
            "the database must be a URL, a connection of Django or an engine of SQLAlchemy, not"
            f" {type(given).__name__}"
        )

    if is_django(given):
        _check_kind(given.vendor)
        settings = _dialect(given.vendor).read_settings(given.get_connection_params())
        return _of_settings(given.vendor, settings)
    return _of_engine(given)


def _check_kind(kind: str) -> None:
    if kind not in ("postgresql", "mysql", "mariadb"):
        raise ValueError(f"locks need PostgreSQL, MySQL or MariaDB, not {kind}")


def _of_engine(engine: AlchemyEngine) -> Address:
    _check_kind(engine.dialect.name)
    address = _of_url(engine.url.render_as_string(hide_password=False))
    if engine.dialect.is_async or engine.driver not in address.dialect.DRIVERS:
        return address

    # If the URL names no database, only a creator or a hook of the engine knows it.
    table = address.table if engine.url.database else f"engine {id(engine)}"
    return address._replace(engine=engine, table=table, key=engine)


@lru_cache(64)
def _of_url(url: str) -> Address:
    if not is_database(url):
        raise ValueError(f"the URL of a database has the form {_FORMS}")
    url = url.strip()
    kind = "postgresql" if url[0] in "pP" else "mysql"
    if re.match(r"[^/]*//([^/?#]*@[^/?#]*@|[^/?#]*/[^?]*@|[^/@]*[?#][^/]*@)", url):
        raise ValueError("in a user name or password, write @ as %40, / as %2F, ? as %3F and # as %23")

    start, _, query = url.partition("?")
    options = query.split("&")
    schemas = [unquote(option.partition("=")[2]) for option in options if option.startswith("schema=")]
    others = "&".join(option for option in options if not option.startswith("schema="))
    address = _of_settings(kind, _dialect(kind).read_url(f"{start}?{others}" if others else start))
    return _in_schema(address, schemas[-1]) if schemas else address


def _of_settings(kind: str, settings: Settings) -> Address:
    parts = (str(settings.get(name) or "").strip(",") for name in ("host", "unix_socket", "port"))
    place = ":".join(filter(None, parts))
    shown = f"{kind}://{place}/{settings.get('dbname') or settings.get('database') or ''}"
    # On PostgreSQL, these choose the schema.
    more = [settings.get(name) for name in ("user", "options", "service") if kind == "postgresql"]
    return Address(kind, settings, shown, f"{shown} {more}", f"{kind} {settings}")
