"""From a connection that the application has opened with any driver to one of PyMySQL.

One of PyMySQL is taken over. Any other shows how to log in, and the role and database set by its hooks.
"""

from __future__ import annotations

from contextlib import closing
from typing import Any, Final

import pymysql

from redbolt._sql.dialect import Settings
from redbolt._sql.frameworks import DjangoConnection
from redbolt._sql.logins import Arguments, read_row
from redbolt._sql.mysql.login import TIMEOUTS, connect, read_settings
from redbolt._sql.mysql.mysqlclient import connect_like_mysqlclient

__all__ = ["adopt", "connect_django", "keep_former_rights"]

_READ_SESSION: Final = "SELECT CURRENT_ROLE(), DATABASE()"


def connect_django(wrapper: DjangoConnection) -> object:
    """See `redbolt._sql.logins.Logins`. The backend for mysqlclient works with PyMySQL's connections too."""
    wrapper.get_connection_params = {**wrapper.get_connection_params(), **TIMEOUTS}.copy
    if getattr(wrapper.Database, "connect", None) is not pymysql.connect:
        wrapper.get_new_connection = connect_like_mysqlclient
    wrapper.connect()
    return adopt(
        wrapper.connection, wrapper.connection, wrapper.get_connection_params
    )  # a pool lends a proxy


def adopt(connection: Any, driver: Any, arguments: Arguments) -> object:
    """See `redbolt._sql.logins.Logins`."""
    if isinstance(driver, pymysql.connections.Connection):
        return driver

    with closing(connection):
        role, database = read_row(connection, _READ_SESSION)
        is_aiomysql = type(driver).__module__.startswith("aiomysql.")
        given = _arguments_of_aiomysql(driver) if is_aiomysql else arguments()

    # Only the role may have the right to use the database.
    if type(driver).__module__.startswith("MySQLdb."):
        opened = connect_like_mysqlclient(given, database=None)
    else:
        opened = connect(read_settings(given) | {"database": None})
    try:
        _copy_session(role, database, opened)
    except BaseException:
        opened.close()
        raise
    return opened


def keep_former_rights(opened: object) -> None:
    """See `redbolt._sql.logins.Logins`. Here a role only adds to the rights of the login."""


def _copy_session(role: str | None, database: str | None, opened: Any) -> None:
    if role != read_row(opened, _READ_SESSION)[0]:
        opened.query(f"SET ROLE {_quoted_role(role)}")
    if database is not None:
        opened.select_db(database)


def _quoted_role(role: str | None) -> str:
    """MySQL shows a list of quoted roles or NONE, and MariaDB one bare name or NULL."""
    if role is None or role == "NONE":
        return "NONE"
    return role if role.startswith("`") else "`{}`".format(role.replace("`", "``"))


def _arguments_of_aiomysql(driver: Any) -> Settings:
    """aiomysql has no public way to show some of them."""
    return {
        "host": driver.host,
        "port": driver.port,
        "unix_socket": driver.unix_socket,
        "user": driver.user,
        "password": driver._password.encode("latin-1"),
        "ssl": driver._ssl_context,
        "server_public_key": driver.server_public_key,
        "init_command": driver.init_command,
    }
