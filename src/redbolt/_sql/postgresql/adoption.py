"""From a connection that the application has opened with any driver to one of psycopg for threads.

One of psycopg is taken over. Any other shows how to log in, and which role and schema its hooks have chosen.
"""

from __future__ import annotations

import inspect
import re
import ssl
import weakref
from collections.abc import Awaitable
from contextlib import ExitStack, closing
from importlib import import_module
from typing import Any, Final

import psycopg
from psycopg.rows import tuple_row

from redbolt._sql.dialect import Settings
from redbolt._sql.drivers import is_asyncpg
from redbolt._sql.frameworks import DjangoConnection
from redbolt._sql.logins import Arguments, read_row
from redbolt._sql.postgresql import hosts
from redbolt._sql.postgresql.login import TIMEOUTS, connect, read_settings
from redbolt._sql.postgresql.tls import settings_like
from redbolt.errors import SetupError

__all__ = ["adopt", "connect_django", "keep_former_rights"]

_SESSION: Final = ("session_authorization", "role", "search_path")  # the first one resets the second
_READ_SESSION: Final = "SELECT " + ", ".join(f"current_setting('{name}') AS {name}" for name in _SESSION)
_NO_CERTIFICATE: Final = (
    "the client's certificate cannot be read from an SSLContext: name its files in PGSSLCERT and PGSSLKEY"
)
_NEWER_DEFAULTS: Final = {"sslcertmode": "allow", "sslnegotiation": "postgres", "sslkeylogfile": ""}
_LOOK_AT_TABLE: Final = """
SELECT NOT has_table_privilege(oid, 'UPDATE') AND has_table_privilege(session_user, oid, 'UPDATE')
FROM pg_class WHERE relname = 'redbolt_locks' AND pg_table_is_visible(oid)
"""
_SCHEMA_OF_TABLE: Final = (
    "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = to_regclass('redbolt_locks')"
)


def connect_django(wrapper: DjangoConnection) -> psycopg.Connection:
    """See `redbolt._sql.logins.Logins`."""
    params = wrapper.get_connection_params()
    wrapper.get_connection_params = {**TIMEOUTS, **hosts.in_order(params)}.copy
    wrapper.connect()
    hosts.note_good(params, wrapper.connection)
    return adopt(wrapper.connection, wrapper.connection, wrapper.get_connection_params)


def adopt(connection: Any, driver: Any, arguments: Arguments) -> psycopg.Connection:
    """See `redbolt._sql.logins.Logins`."""
    if isinstance(driver, psycopg.Connection):
        return driver
    if isinstance(driver, psycopg.AsyncConnection):
        opened = psycopg.Connection(driver.pgconn)
        del driver.pgconn  # or it would warn that it has not been closed
        return opened

    with ExitStack() as files:
        is_secured = _secured(driver) is not None
        with closing(connection):
            session = _session_of(connection, driver)
            connection.rollback()  # a pooler drops the session of a client that leaves in a transaction
            settings = _settings_of(driver, arguments, files)

        try:
            opened = connect(settings)
        except psycopg.OperationalError as error:
            if not is_secured or not re.search("client certificate|certificate required", str(error)):
                raise
            raise SetupError(_NO_CERTIFICATE) from None
        weakref.finalize(opened, files.pop_all().close)  # libpq reads the file again to cancel a statement

    try:
        _copy_session(session, opened)
    except BaseException:
        opened.close()
        raise
    return opened


def keep_former_rights(opened: psycopg.Connection) -> None:
    """See `redbolt._sql.logins.Logins`. Former releases set no role and no path, so their table is the
    login's.
    """
    cursor = psycopg.Cursor(opened, row_factory=tuple_row)
    table = cursor.execute(_LOOK_AT_TABLE, prepare=False).fetchone()
    if table is not None:
        if table[0]:
            cursor.execute("SET ROLE NONE", prepare=False)
        return

    with opened.transaction(force_rollback=True):
        cursor.execute("SET LOCAL search_path TO DEFAULT", prepare=False)
        former = cursor.execute(_SCHEMA_OF_TABLE, prepare=False).fetchone()
    if former is not None:
        opened.close()
        raise SetupError(
            f"the table redbolt_locks is in the schema {former[0]}, which is not on the application's"
            " search_path."
            " A second table would not exclude the locks in that one: say with schema= which one to use"
        )


def _session_of(connection: Any, driver: Any) -> tuple[str, ...]:
    if not is_asyncpg(driver):
        return read_row(connection, _READ_SESSION)

    async def read(driver: Any) -> tuple[str, ...]:
        await driver.execute("BEGIN")
        statement = await driver.prepare(_READ_SESSION, name="")  # one with a name would stay in a pooler
        row = await statement.fetchrow()
        await driver.execute("ROLLBACK")
        return tuple(row)

    session: tuple[str, ...] = _wait_for(read(driver))
    return session


def _wait_for(awaitable: Awaitable[Any]) -> Any:
    """Await in the greenlet in which an engine for asyncio connects."""
    return import_module("sqlalchemy.util").await_only(awaitable)


def _copy_session(session: tuple[str, ...], opened: psycopg.Connection) -> None:
    """Set only what differs, so that an application without hooks leaves nothing in a pooler's sessions."""
    for name, value in zip(_SESSION, session, strict=True):
        change = "SELECT set_config(%(name)s, %(value)s, false) WHERE current_setting(%(name)s) <> %(value)s"
        opened.execute(change, {"name": name, "value": value}, prepare=False)


def _secured(driver: Any) -> ssl.SSLObject | ssl.SSLSocket | None:
    """The TLS of a connection of asyncpg or pg8000."""
    transport = getattr(driver, "_transport", None)
    found = getattr(driver, "_usock", None) if transport is None else transport.get_extra_info("ssl_object")
    return found if isinstance(found, (ssl.SSLObject, ssl.SSLSocket)) else None


def _settings_of(driver: Any, arguments: Arguments, files: ExitStack) -> Settings:
    if hasattr(driver, "get_dsn_parameters"):
        return _settings_of_psycopg2(driver)

    secured = _secured(driver)
    tls = settings_like(secured, files) if secured else {}
    if is_asyncpg(driver):
        return _settings_of_asyncpg(driver) | tls

    given = arguments()
    if tls or not given.get("ssl_context"):
        given.pop("ssl_context", None)
    if path := given.get("unix_sock"):
        given["host"], _, given["port"] = path.rpartition("/.s.PGSQL.")
    return read_settings({"dbname": given.get("database"), **given}) | tls


def _settings_of_psycopg2(driver: Any) -> Settings:
    """Its libpq may be newer than ours, and shows the defaults of options that ours does not have."""
    shown = driver.get_dsn_parameters()
    chosen = {name: value for name, value in shown.items() if value != _NEWER_DEFAULTS.get(name)}
    return read_settings({**chosen, "password": driver.info.password})


def _settings_of_asyncpg(driver: Any) -> Settings:
    """asyncpg has no public way to show them."""
    params = driver._params
    if isinstance(driver._addr, str):
        host, _, port = driver._addr.rpartition("/.s.PGSQL.")
    else:
        host, port = driver._addr

    password = params.password() if callable(params.password) else params.password
    if inspect.isawaitable(password):
        password = _wait_for(password)

    settings = {
        "host": host,
        "port": port,
        "user": params.user,
        "password": password,
        "dbname": params.database,
        "application_name": (params.server_settings or {}).get("application_name"),
        "krbsrvname": getattr(params, "krbsrvname", None),
        "sslmode": "prefer" if params.ssl else "disable",
    }
    if getattr(params, "ssl_negotiation", None) == "direct":
        settings["sslnegotiation"] = "direct"
    return settings
