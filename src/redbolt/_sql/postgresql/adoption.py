"""Converts a connection that the application opened with any driver into a synchronous psycopg connection.

A psycopg connection is taken over. For any other driver, a new connection is opened with the same
credentials, and with the role and schema that the application's hooks have set.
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

# The order matters: setting session_authorization resets the role.
_SESSION: Final = ("session_authorization", "role", "search_path")
_READ_SESSION: Final = "SELECT " + ", ".join(f"current_setting('{name}') AS {name}" for name in _SESSION)
_NO_CERTIFICATE: Final = (
    "the client's certificate cannot be read from an SSLContext: set PGSSLCERT and PGSSLKEY to its files"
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
        del driver.pgconn  # otherwise the async connection would warn that it was not closed
        return opened

    with ExitStack() as files:
        is_secured = _secured(driver) is not None
        with closing(connection):
            session = _session_of(connection, driver)
            # A pooler drops the server session if its client disconnects during a transaction.
            connection.rollback()
            settings = _settings_of(driver, arguments, files)

        try:
            opened = connect(settings)
        except psycopg.OperationalError as error:
            if not is_secured or not re.search("client certificate|certificate required", str(error)):
                raise
            raise SetupError(_NO_CERTIFICATE) from None
        # Keep the temporary CA file as long as the connection, since libpq rereads it to cancel a statement.
        weakref.finalize(opened, files.pop_all().close)

    try:
        _copy_session(session, opened)
    except BaseException:
        opened.close()
        raise
    return opened


def keep_former_rights(opened: psycopg.Connection) -> None:
    """See `redbolt._sql.logins.Logins`.

    Earlier redbolt versions set neither a role nor a search path, so a table that they created belongs to the
    session user.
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
            " With a second table, a lock could have two holders: pass schema= to choose the table"
        )


def _session_of(connection: Any, driver: Any) -> tuple[str, ...]:
    if not is_asyncpg(driver):
        return read_row(connection, _READ_SESSION)

    async def read(driver: Any) -> tuple[str, ...]:
        await driver.execute("BEGIN")
        # Use an unnamed statement, since a named one would remain in a pooler's session.
        statement = await driver.prepare(_READ_SESSION, name="")
        row = await statement.fetchrow()
        await driver.execute("ROLLBACK")
        return tuple(row)

    session: tuple[str, ...] = _wait_for(read(driver))
    return session


def _wait_for(awaitable: Awaitable[Any]) -> Any:
    """Await from inside the greenlet in which an asyncio engine connects."""
    return import_module("sqlalchemy.util").await_only(awaitable)


def _copy_session(session: tuple[str, ...], opened: psycopg.Connection) -> None:
    """Copy the session settings that differ.

    An application without hooks therefore leaves no state in a pooler's sessions.
    """
    for name, value in zip(_SESSION, session, strict=True):
        change = "SELECT set_config(%(name)s, %(value)s, false) WHERE current_setting(%(name)s) <> %(value)s"
        opened.execute(change, {"name": name, "value": value}, prepare=False)


def _secured(driver: Any) -> ssl.SSLObject | ssl.SSLSocket | None:
    """Return the TLS object of an asyncpg or pg8000 connection, or None if there is none."""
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
    """Return a psycopg2 connection's settings.

    psycopg2's libpq may be newer than ours, so omit the default values of options that ours may not support.
    """
    shown = driver.get_dsn_parameters()
    chosen = {name: value for name, value in shown.items() if value != _NEWER_DEFAULTS.get(name)}
    return read_settings({**chosen, "password": driver.info.password})


def _settings_of_asyncpg(driver: Any) -> Settings:
    """Return an asyncpg connection's settings, which are available only as private attributes."""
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
