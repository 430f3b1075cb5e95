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

from redbolt._locks.sql.connect_interface import ArgumentsGetter, read_row
from redbolt._locks.sql.dialect import Settings
from redbolt._locks.sql.driver_protocols import is_asyncpg
from redbolt._locks.sql.framework_protocols import DjangoConnection
from redbolt._locks.sql.postgresql import hosts
from redbolt._locks.sql.postgresql.connector import TIMEOUTS, connect, read_settings
from redbolt._locks.sql.postgresql.tls import libpq_tls_settings
from redbolt.errors import SetupError

__all__ = ["adopt", "connect_django", "restore_table_access"]

# The order matters: setting session_authorization resets the role.
_SESSION_SETTINGS: Final = ("session_authorization", "role", "search_path")
_READ_SESSION: Final = "SELECT " + ", ".join(
    f"current_setting('{name}') AS {name}" for name in _SESSION_SETTINGS
)
_NO_CERTIFICATE_MESSAGE: Final = (
    "the client's certificate cannot be read from an SSLContext: set PGSSLCERT and PGSSLKEY to its files"
)
_NEWER_LIBPQ_DEFAULTS: Final = {"sslcertmode": "allow", "sslnegotiation": "postgres", "sslkeylogfile": ""}
_CHECK_TABLE_PRIVILEGE: Final = """
SELECT NOT has_table_privilege(oid, 'UPDATE') AND has_table_privilege(session_user, oid, 'UPDATE')
FROM pg_class WHERE relname = 'redbolt_locks' AND pg_table_is_visible(oid)
"""
_READ_TABLE_SCHEMA: Final = (
    "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = to_regclass('redbolt_locks')"
)


def connect_django(wrapper: DjangoConnection) -> psycopg.Connection:
    """See `redbolt._locks.sql.connect_interface.ConnectInterface`."""
    params = wrapper.get_connection_params()
    wrapper.get_connection_params = {**TIMEOUTS, **hosts.with_last_good_host_first(params)}.copy
    wrapper.connect()
    hosts.remember_host(params, wrapper.connection)
    return adopt(wrapper.connection, wrapper.connection, wrapper.get_connection_params)


def adopt(connection: Any, driver: Any, arguments: ArgumentsGetter) -> psycopg.Connection:
    """See `redbolt._locks.sql.connect_interface.ConnectInterface`."""
    if isinstance(driver, psycopg.Connection):
        return driver
    if isinstance(driver, psycopg.AsyncConnection):
        opened = psycopg.Connection(driver.pgconn)
        del driver.pgconn  # otherwise the async connection would warn that it was not closed
        return opened

    with ExitStack() as files:
        uses_tls = _tls_object_of(driver) is not None
        with closing(connection):
            session = _read_session_settings(connection, driver)
            # A pooler drops the server session if its client disconnects during a transaction.
            connection.rollback()
            settings = _settings_of(driver, arguments, files)

        try:
            opened = connect(settings)
        except psycopg.OperationalError as error:
            if not uses_tls or not re.search("client certificate|certificate required", str(error)):
                raise
            raise SetupError(_NO_CERTIFICATE_MESSAGE) from None
        # Keep the temporary CA file as long as the connection, since libpq rereads it to cancel a statement.
        weakref.finalize(opened, files.pop_all().close)

    try:
        _copy_session(session, opened)
    except BaseException:
        opened.close()
        raise
    return opened


def restore_table_access(opened: psycopg.Connection) -> None:
    """See `redbolt._locks.sql.connect_interface.ConnectInterface`.

    Earlier redbolt versions set neither a role nor a search path, so a table that they created belongs to the
    session user.
    """
    cursor = psycopg.Cursor(opened, row_factory=tuple_row)
    table = cursor.execute(_CHECK_TABLE_PRIVILEGE, prepare=False).fetchone()
    if table is not None:
        if table[0]:
            cursor.execute("SET ROLE NONE", prepare=False)
        return

    with opened.transaction(force_rollback=True):
        cursor.execute("SET LOCAL search_path TO DEFAULT", prepare=False)
        former = cursor.execute(_READ_TABLE_SCHEMA, prepare=False).fetchone()
    if former is not None:
        opened.close()
        raise SetupError(
            f"the table redbolt_locks is in the schema {former[0]}, which is not on the application's"
            " search_path."
            " With a second table, a lock could have two holders: pass schema= to choose the table"
        )


def _read_session_settings(connection: Any, driver: Any) -> tuple[str, ...]:
    if not is_asyncpg(driver):
        return read_row(connection, _READ_SESSION)

    async def read(driver: Any) -> tuple[str, ...]:
        await driver.execute("BEGIN")
        # Use an unnamed statement, since a named one would remain in a pooler's session.
        statement = await driver.prepare(_READ_SESSION, name="")
        row = await statement.fetchrow()
        await driver.execute("ROLLBACK")
        return tuple(row)

    session: tuple[str, ...] = _await_in_greenlet(read(driver))
    return session


def _await_in_greenlet(awaitable: Awaitable[Any]) -> Any:
    """Await from inside the greenlet in which an asyncio engine connects."""
    return import_module("sqlalchemy.util").await_(awaitable)


def _copy_session(session: tuple[str, ...], opened: psycopg.Connection) -> None:
    """Copy the session settings that differ.

    An application without hooks therefore leaves no state in a pooler's sessions.
    """
    for name, value in zip(_SESSION_SETTINGS, session, strict=True):
        change = "SELECT set_config(%(name)s, %(value)s, false) WHERE current_setting(%(name)s) <> %(value)s"
        opened.execute(change, {"name": name, "value": value}, prepare=False)


def _tls_object_of(driver: Any) -> ssl.SSLObject | ssl.SSLSocket | None:
    """Return the TLS object of an asyncpg or pg8000 connection, or None if there is none."""
    transport = getattr(driver, "_transport", None)
    found = getattr(driver, "_usock", None) if transport is None else transport.get_extra_info("ssl_object")
    return found if isinstance(found, (ssl.SSLObject, ssl.SSLSocket)) else None


def _settings_of(driver: Any, arguments: ArgumentsGetter, files: ExitStack) -> Settings:
    if hasattr(driver, "get_dsn_parameters"):
        return _settings_of_psycopg2(driver)

    tls_object = _tls_object_of(driver)
    tls = libpq_tls_settings(tls_object, files) if tls_object else {}
    if is_asyncpg(driver):
        return _settings_of_asyncpg(driver) | tls

    driver_arguments = arguments()
    if tls or not driver_arguments.get("ssl_context"):
        driver_arguments.pop("ssl_context", None)
    if path := driver_arguments.get("unix_sock"):
        driver_arguments["host"], _, driver_arguments["port"] = path.rpartition("/.s.PGSQL.")
    return read_settings({"dbname": driver_arguments.get("database"), **driver_arguments}) | tls


def _settings_of_psycopg2(driver: Any) -> Settings:
    """Return a psycopg2 connection's settings.

    psycopg2's libpq may be newer than ours, so omit the default values of options that ours may not support.
    """
    parameters = driver.get_dsn_parameters()
    non_default = {
        name: value for name, value in parameters.items() if value != _NEWER_LIBPQ_DEFAULTS.get(name)
    }
    return read_settings({**non_default, "password": driver.info.password})


def _settings_of_asyncpg(driver: Any) -> Settings:
    """Return an asyncpg connection's settings, which are available only as private attributes."""
    params = driver._params
    if isinstance(driver._addr, str):
        host, _, port = driver._addr.rpartition("/.s.PGSQL.")
    else:
        host, port = driver._addr

    password = params.password() if callable(params.password) else params.password
    if inspect.isawaitable(password):
        password = _await_in_greenlet(password)

    settings = {
        "host": host,
        "port": port,
        "user": params.user,
        "password": password,
        "dbname": params.database,
        "application_name": (params.server_settings or {}).get("application_name"),
        "krbsrvname": params.krbsrvname,
        "sslmode": "prefer" if params.ssl else "disable",
    }
    if params.ssl_negotiation == "direct":
        settings["sslnegotiation"] = "direct"
    return settings
