"""Reads a database's address and credentials from a URL, a Django connection or an SQLAlchemy engine."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache, partial
from importlib import import_module
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from redbolt._clients.client_types import is_database
from redbolt._sql import django_login, engine_login
from redbolt._sql.dialect import Borrow, Connection, Settings
from redbolt._sql.frameworks import AlchemyEngine, DjangoConnection, is_django
from redbolt._sql.logins import ENCODE, Logins

__all__ = ["Address", "occupies_pooled_connection", "read_address"]

_FORMS: Final = "postgresql://user:password@host/database or mysql://user:password@host/database"
# Matches a URL whose credentials contain a special character that is not percent-encoded. The sign is an @
# that comes after another @, or after /, ? or #. An @ in an option's value does not count.
_UNENCODED: Final = re.compile(
    r"[^/]*//([^/?#]*@[^/?#]*@|[^/?#]*/[^?]*@|[^/@]*[?#][^/]*@|[^?]*\?(.*&)?[^=&]*@|[^/?]*#.*@)"
)


class Address(NamedTuple):
    """The address and connection settings of a database.

    Attributes:
        kind: "postgresql" or "mysql".
        settings: the driver's connection arguments.
        shown: the address as shown in error messages, without the password.
        table: identifies the lock table. It differs between addresses that may use different tables.
        key: identifies the connection settings. Addresses with equal keys may share connections.
        borrow: opens a connection through Django or SQLAlchemy, so that the application's hooks run. If None,
            ``settings`` is used instead.
        schema: the schema of the lock table; None for the session's default.
        follow: returns the current address of a Django connection; None if the address cannot change.
    """

    kind: str
    settings: Settings
    shown: str
    table: str
    key: object
    borrow: Borrow | None = None
    schema: str | None = None
    follow: Callable[[], Address] | None = None

    def __repr__(self) -> str:
        return f"<Address {self.shown}>"

    def __reduce__(self) -> tuple[Callable[..., Address], tuple[object, ...]]:
        if isinstance(self.follow, _Follower):
            return self.follow.pickled()
        if isinstance(self.borrow, _EngineLogin):
            return self.borrow.pickled()
        return Address, tuple(self)

    @property
    def dialect(self) -> Logins:
        """The dialect module for this kind of database."""
        return _dialect(self.kind)

    def connect(self) -> Connection:
        """Open an unpooled connection. This call blocks."""
        return self.dialect.Connection(self.settings, self.borrow)


@lru_cache
def _dialect(kind: str) -> Logins:
    # Import the dialect lazily, because each dialect needs its own optional driver package.
    return import_module(f"redbolt._sql.{kind}")


def read_address(given: Any, schema: str | None = None) -> Address:
    """Read the connection settings, without contacting the server. Errors never include the password."""
    if isinstance(given, str):
        return _of_url(given, schema)
    if not is_database(given):
        raise TypeError(
            "the database must be a URL, a Django connection or an SQLAlchemy engine, not"
            f" {type(given).__name__}"
        )

    if is_django(given):
        return _Follower(given, schema).first_address()
    return _of_engine(getattr(given, "sync_engine", given), schema)


def _kind_of(vendor: str) -> str:
    if vendor not in ("postgresql", "mysql", "mariadb"):
        raise ValueError(f"locks need PostgreSQL, MySQL or MariaDB, not {vendor}")
    return "mysql" if vendor == "mariadb" else vendor


def _names(kind: str, settings: Mapping[str, Any], schema: str | None) -> tuple[str, str]:
    """Return the values for `Address.shown` and `Address.table`."""
    parts = (str(settings.get(name) or "").strip(",") for name in ("host", "unix_socket", "port"))
    server = ":".join(filter(None, parts))
    shown = f"{kind}://{server}/{settings.get('dbname') or settings.get('database') or ''}"

    # On PostgreSQL, these settings determine the default schema.
    more = [settings.get(name) for name in ("user", "options", "service") if kind == "postgresql"]
    return shown, f"{shown} {more}" if schema is None else f"{shown} {more} {schema!r}"


# ---- URLs ----


@lru_cache(64)
def _of_url(url: str, schema: str | None) -> Address:
    if not is_database(url):
        raise ValueError(f"a database URL must have the form {_FORMS}")
    url = url.strip()
    if _UNENCODED.match(url):
        raise ValueError(ENCODE)
    if re.search("[\0\ud800-\udfff]", url):
        raise ValueError("a database URL must be valid UTF-8, without NUL characters")

    url, named_schema = _split_schema(url)
    if schema is None:
        schema = named_schema

    kind = "postgresql" if url[0] in "pP" else "mysql"
    settings = _dialect(kind).read_url(url)
    key = f"{kind} {settings} {schema!r}"
    return Address(kind, settings, *_names(kind, settings, schema), key, schema=schema)


def _split_schema(url: str) -> tuple[str, str | None]:
    """Remove ``schema=``, which no driver accepts, from a URL. Return the remaining URL and the schema."""
    start, _, query = url.partition("?")
    options = query.split("&")
    schemas = [unquote(option.partition("=")[2]) for option in options if option.startswith("schema=")]
    others = "&".join(option for option in options if not option.startswith("schema="))
    return f"{start}?{others}" if others else start, schemas[-1] if schemas else None


# ---- SQLAlchemy ----


def _of_engine(engine: AlchemyEngine, schema: str | None) -> Address:
    kind = _kind_of(engine.dialect.name)
    if not engine_login.can_log_in(engine):
        return _of_url(engine.url.render_as_string(hide_password=False), schema)

    settings = engine_login.settings_in(engine.url)
    if kind == "mysql":
        settings.setdefault("port", 3306)

    shown, table = _names(kind, settings, schema)
    if not engine.url.database:  # only the engine's creator or a hook knows the database name
        table = f"engine {id(engine.dialect)} {schema!r}"

    # Use the dialect object as the key, since the engine shares it with its execution_options() copies.
    key = (engine.dialect, schema)
    return Address(kind, settings, shown, table, key, _EngineLogin(kind, engine, schema), schema)


@dataclass(frozen=True)
class _EngineLogin:
    """A callable that opens connections through an SQLAlchemy engine; see `Borrow`."""

    kind: str
    engine: AlchemyEngine
    schema: str | None

    def __call__(self) -> object:
        return _borrow(self.kind, self.schema, partial(engine_login.connect, self.engine))

    def pickled(self) -> tuple[Callable[..., Address], tuple[object, ...]]:
        """Return the ``__reduce__`` value. It stores the URL, since an engine cannot be pickled."""
        if not engine_login.is_told_by_url(self.engine):
            raise TypeError(
                "cannot pickle a lock on an engine with hooks, or with connect_args that choose TLS or the"
                " table: create the lock from a URL, or in the process that uses it"
            )
        return read_address, (self.engine.url.render_as_string(hide_password=False), self.schema)


def _borrow(kind: str, schema: str | None, connect: Callable[[Logins], object]) -> object:
    dialect = _dialect(kind)
    opened = connect(dialect)
    if schema is None:
        dialect.keep_former_rights(opened)
    return opened


# ---- Django ----


class _Follower:
    """Returns a Django connection's current address. Django's test runner changes the settings in place."""

    def __init__(self, given: DjangoConnection, schema: str | None) -> None:
        self._wrapper, self._origin = django_login.unwrap(given)
        self._kind = _kind_of(self._wrapper.vendor)
        self._schema = schema
        self._latest = self._read()

    def __call__(self) -> Address:
        login, address = self._latest
        if login.is_outdated():
            login, address = self._latest = self._read()
        return address

    def first_address(self) -> Address:
        """Return the address for a new lock.

        The follower's cached addresses leave ``follow`` unset, to avoid a reference cycle.
        """
        return self._latest[1]._replace(follow=self)

    def _read(self) -> tuple[django_login.Login, Address]:
        kind = self._kind
        schema = self._schema
        login = django_login.Login(self._wrapper)
        key = (self._origin, login.key, schema)
        borrow = partial(_borrow, kind, schema, login.connect)
        return login, Address(kind, login.params, *_names(kind, login.params, schema), key, borrow, schema)

    def pickled(self) -> tuple[Callable[..., Address], tuple[object, ...]]:
        """Return the ``__reduce__`` value: the alias, plus the settings for a process without that alias."""
        address = self()
        settings = address.dialect.read_settings(address.settings)
        key = f"{address.kind} {settings} {address.schema!r}"
        return _unpickle, (self._wrapper.alias, address._replace(settings=settings, key=key, borrow=None))


def occupies_pooled_connection(address: Address) -> bool:
    """Return whether the caller is in a Django transaction behind a pooler that the locks also use."""
    follower = address.follow
    return isinstance(follower, _Follower) and django_login.is_in_pooled_transaction(follower._wrapper.alias)


def _unpickle(alias: str, plain: Address) -> Address:
    wrapper = django_login.configured(alias)
    if wrapper is None or wrapper.vendor != plain.kind:
        return plain
    address = read_address(wrapper, plain.schema)
    return address if address.table == plain.table else plain
