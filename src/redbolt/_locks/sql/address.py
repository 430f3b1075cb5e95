"""Reads a database's address and credentials from a URL, a Django connection or an SQLAlchemy engine."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache, partial
from importlib import import_module
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from redbolt._base.versions import require_version
from redbolt._locks.sql import django_connector, sqlalchemy_connector
from redbolt._locks.sql.connect_interface import PERCENT_ENCODING_HINT, ConnectInterface
from redbolt._locks.sql.dialect import Connection, Connector, Settings
from redbolt._locks.sql.framework_protocols import AlchemyEngine, DjangoConnection, is_django
from redbolt._redis.clients.client_types import is_database
from redbolt._redis.clients.url_typos import parse_or_explain
from redbolt.errors import SetupError

__all__ = ["Address", "occupies_pooled_connection", "read_address"]

_EXAMPLE_URLS: Final = "postgresql://user:password@host/database or mysql://user:password@host/database"
# Matches a URL whose credentials contain a special character that is not percent-encoded. The sign is an @
# that comes after another @, or after /, ? or #. An @ in an option's value does not count.
_UNENCODED_CREDENTIALS: Final = re.compile(
    r"[^/]*//([^/?#]*@[^/?#]*@|[^/?#]*/[^?]*@|[^/@]*[?#][^/]*@|[^?]*\?(.*&)?[^=&]*@|[^/?]*#.*@)"
)


class Address(NamedTuple):
    """The address and connection settings of a database.

    Attributes:
        kind: "postgresql" or "mysql".
        settings: the driver's connection arguments.
        display_name: the address as shown in error messages, without the password.
        table: identifies the lock table. It differs between addresses that may use different tables.
        key: identifies the connection settings. Addresses with equal keys may share connections.
        connector: opens a connection through Django or SQLAlchemy, so that the application's hooks run. If
            None, ``settings`` is used instead.
        schema: the schema of the lock table; None for the session's default.
        resolve: returns the current address of a Django connection; None if the address cannot change.
    """

    kind: str
    settings: Settings
    display_name: str
    table: str
    key: object
    connector: Connector | None = None
    schema: str | None = None
    resolve: Callable[[], Address] | None = None

    def __repr__(self) -> str:
        return f"<Address {self.display_name}>"

    def __reduce__(self) -> tuple[Callable[..., Address], tuple[object, ...]]:
        if isinstance(self.resolve, _DjangoAddressResolver):
            return self.resolve.reduce_value()
        if isinstance(self.connector, _EngineConnector):
            return self.connector.reduce_value()
        return Address, tuple(self)

    @property
    def dialect(self) -> ConnectInterface:
        """The dialect module for this kind of database."""
        return _dialect(self.kind)

    def connect(self) -> Connection:
        """Open an unpooled connection. This call blocks."""
        try:
            return self.dialect.Connection(self.settings, self.connector)
        except SetupError as error:
            # After a mistyped colon, the password is part of the user name, which the server quotes.
            user = str(self.settings.get("user") or "")
            if (
                self.settings.get("password")
                or not re.search(r"[^\w.@-]", user)
                or user[:16] not in str(error)
            ):
                raise
        raise SetupError(
            "the server refuses the user, who has no password; if the URL has one, write user:password@host"
        )


@lru_cache
def _dialect(kind: str) -> ConnectInterface:
    # Import the dialect lazily, because each dialect needs its own optional driver package.
    return import_module(f"redbolt._locks.sql.{kind}")


def read_address(database: Any, schema: str | None = None) -> Address:
    """Read the connection settings, without contacting the server. Errors never include the password."""
    if isinstance(database, str):
        return _from_url(database, schema)
    if not is_database(database):
        raise TypeError(
            "the database must be a URL, a Django connection or an SQLAlchemy engine, not"
            f" {type(database).__name__}"
        )

    if is_django(database):
        return _DjangoAddressResolver(database, schema).first_address()
    return _from_engine(getattr(database, "sync_engine", database), schema)


def _kind_of(vendor: str) -> str:
    if vendor not in ("postgresql", "mysql", "mariadb"):
        raise ValueError(f"locks need PostgreSQL, MySQL or MariaDB, not {vendor}")
    return "mysql" if vendor == "mariadb" else vendor


def _display_name_and_table_id(kind: str, settings: Mapping[str, Any], schema: str | None) -> tuple[str, str]:
    """Return the values for `Address.display_name` and `Address.table`."""
    parts = (str(settings.get(name) or "").strip(",") for name in ("host", "unix_socket", "port"))
    server = ":".join(filter(None, parts))
    display_name = f"{kind}://{server}/{settings.get('dbname') or settings.get('database') or ''}"

    # On PostgreSQL, these settings determine the default schema.
    schema_settings = [settings.get(name) for name in ("user", "options", "service") if kind == "postgresql"]
    return (
        display_name,
        f"{display_name} {schema_settings}"
        if schema is None
        else f"{display_name} {schema_settings} {schema!r}",
    )


# ---- URLs ----


@lru_cache(64)
def _from_url(url: str, schema: str | None) -> Address:
    return parse_or_explain(partial(_parse_url, schema=schema), url)


def _parse_url(url: str, schema: str | None) -> Address:
    if not is_database(url):
        raise ValueError(f"a database URL must have the form {_EXAMPLE_URLS}")
    url = url.strip()
    if _UNENCODED_CREDENTIALS.match(url):
        raise ValueError(PERCENT_ENCODING_HINT)
    if re.search("[\0\ud800-\udfff]", url):
        raise ValueError("a database URL must be valid UTF-8, without NUL characters")

    url, named_schema = _split_schema(url)
    if schema is None:
        schema = named_schema

    kind = "postgresql" if url[0] in "pP" else "mysql"
    settings = _dialect(kind).read_url(url)
    user_and_password = "" if settings.get("password") else settings.get("user", "")
    if "\uff1a" in settings.get("host", "") + user_and_password:
        raise ValueError(f"a database URL must have the form {_EXAMPLE_URLS}")

    key = f"{kind} {settings} {schema!r}"
    return Address(kind, settings, *_display_name_and_table_id(kind, settings, schema), key, schema=schema)


def _split_schema(url: str) -> tuple[str, str | None]:
    """Remove ``schema=``, which no driver accepts, from a URL. Return the remaining URL and the schema."""
    start, _, query = url.partition("?")
    options = query.split("&")
    schemas = [unquote(option.partition("=")[2]) for option in options if option.startswith("schema=")]
    others = "&".join(option for option in options if not option.startswith("schema="))
    return f"{start}?{others}" if others else start, schemas[-1] if schemas else None


# ---- SQLAlchemy ----


def _from_engine(engine: AlchemyEngine, schema: str | None) -> Address:
    require_version("sqlalchemy")
    kind = _kind_of(engine.dialect.name)
    if not sqlalchemy_connector.can_connect(engine):
        return _from_url(engine.url.render_as_string(hide_password=False), schema)

    # SQLAlchemy wraps an asyncio driver in an object that is not a module.
    require_version(getattr(engine.dialect.dbapi, "__name__", engine.driver))
    settings = sqlalchemy_connector.settings_from_url(engine.url)
    if kind == "mysql":
        settings.setdefault("port", 3306)

    display_name, table = _display_name_and_table_id(kind, settings, schema)
    if not engine.url.database:  # only the engine's creator or a hook knows the database name
        table = f"engine {id(engine.dialect)} {schema!r}"

    # Use the dialect object as the key, since the engine shares it with its execution_options() copies.
    key = (engine.dialect, schema)
    return Address(kind, settings, display_name, table, key, _EngineConnector(kind, engine, schema), schema)


@dataclass(frozen=True)
class _EngineConnector:
    """A callable that opens connections through an SQLAlchemy engine; see `Connector`."""

    kind: str
    engine: AlchemyEngine
    schema: str | None

    def __call__(self) -> object:
        return _connect_through_framework(
            self.kind, self.schema, partial(sqlalchemy_connector.connect, self.engine)
        )

    def reduce_value(self) -> tuple[Callable[..., Address], tuple[object, ...]]:
        """Return the ``__reduce__`` value. It stores the URL, since an engine cannot be pickled."""
        if not sqlalchemy_connector.is_url_sufficient(self.engine):
            raise TypeError(
                "cannot pickle a lock on an engine with hooks, or with connect_args that choose TLS or the"
                " table: create the lock from a URL, or in the process that uses it"
            )
        return read_address, (self.engine.url.render_as_string(hide_password=False), self.schema)


def _connect_through_framework(
    kind: str, schema: str | None, connect: Callable[[ConnectInterface], object]
) -> object:
    dialect = _dialect(kind)
    opened = connect(dialect)
    if schema is None:
        dialect.restore_table_access(opened)
    return opened


# ---- Django ----


class _DjangoAddressResolver:
    """Returns a Django connection's current address. Django's test runner changes the settings in place."""

    def __init__(self, database: DjangoConnection, schema: str | None) -> None:
        require_version("django")
        self._wrapper, self._settings_id = django_connector.unwrap(database)
        self._kind = _kind_of(self._wrapper.vendor)
        require_version(self._wrapper.Database.__name__)
        self._schema = schema
        self._latest = self._read()

    def __call__(self) -> Address:
        snapshot, address = self._latest
        if snapshot.is_outdated():
            snapshot, address = self._latest = self._read()
        return address

    def first_address(self) -> Address:
        """Return the address for a new lock.

        The resolver's cached addresses leave ``resolve`` unset, to avoid a reference cycle.
        """
        return self._latest[1]._replace(resolve=self)

    def _read(self) -> tuple[django_connector.SettingsSnapshot, Address]:
        kind = self._kind
        schema = self._schema
        snapshot = django_connector.SettingsSnapshot(self._wrapper)
        key = (self._settings_id, snapshot.key, schema)
        connector = partial(_connect_through_framework, kind, schema, snapshot.connect)
        return snapshot, Address(
            kind,
            snapshot.params,
            *_display_name_and_table_id(kind, snapshot.params, schema),
            key,
            connector,
            schema,
        )

    def reduce_value(self) -> tuple[Callable[..., Address], tuple[object, ...]]:
        """Return the ``__reduce__`` value: the alias, plus the settings for a process without that alias."""
        address = self()
        settings = address.dialect.read_settings(address.settings)
        key = f"{address.kind} {settings} {address.schema!r}"
        return _unpickle, (self._wrapper.alias, address._replace(settings=settings, key=key, connector=None))


def occupies_pooled_connection(address: Address) -> bool:
    """Return whether the caller is in a Django transaction behind a pooler that the locks also use."""
    resolver = address.resolve
    return isinstance(resolver, _DjangoAddressResolver) and django_connector.is_in_pooled_transaction(
        resolver._wrapper.alias
    )


def _unpickle(alias: str, fallback: Address) -> Address:
    wrapper = django_connector.wrapper_for_alias(alias)
    if wrapper is None or wrapper.vendor != fallback.kind:
        return fallback
    address = read_address(wrapper, fallback.schema)
    return address if address.table == fallback.table else fallback
