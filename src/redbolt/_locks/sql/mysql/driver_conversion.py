"""Converts a connection that the application opened with any driver into a PyMySQL connection.

A PyMySQL connection is used as it is. For any other driver, a new connection is opened with the same
credentials, and with the role and database that the application's hooks have set.
"""

from __future__ import annotations

from contextlib import closing
from typing import Any, Final

import pymysql

from redbolt._locks.sql.connect_interface import ArgumentsGetter, read_row
from redbolt._locks.sql.dialect import Settings
from redbolt._locks.sql.framework_protocols import DjangoConnection
from redbolt._locks.sql.mysql.connector import TIMEOUTS, connect, read_settings
from redbolt._locks.sql.mysql.mysqlclient import connect_like_mysqlclient

__all__ = ["adopt", "connect_django", "restore_table_access"]

_READ_SESSION: Final = "SELECT CURRENT_ROLE(), DATABASE()"


def connect_django(wrapper: DjangoConnection) -> object:
    """See `redbolt._locks.sql.connect_interface.ConnectInterface`. Django's mysqlclient backend also accepts
    PyMySQL connections.
    """
    wrapper.get_connection_params = {**wrapper.get_connection_params(), **TIMEOUTS}.copy
    if getattr(wrapper.Database, "connect", None) is not pymysql.connect:
        wrapper.get_new_connection = connect_like_mysqlclient
    wrapper.connect()
    # A pooling backend returns a proxy rather than the driver connection.
    return adopt(wrapper.connection, wrapper.connection, wrapper.get_connection_params)


def adopt(connection: Any, driver: Any, arguments: ArgumentsGetter) -> object:
    """See `redbolt._locks.sql.connect_interface.ConnectInterface`."""
    if isinstance(driver, pymysql.connections.Connection):
        return driver

    with closing(connection):
        role, database = read_row(connection, _READ_SESSION)
        is_aiomysql = type(driver).__module__.startswith("aiomysql.")
        driver_arguments = _arguments_of_aiomysql(driver) if is_aiomysql else arguments()

    # Select the database only after setting the role, since access to it may depend on the role.
    if type(driver).__module__.startswith("MySQLdb."):
        opened = connect_like_mysqlclient(driver_arguments, database=None)
    else:
        opened = connect(read_settings(driver_arguments) | {"database": None})
    try:
        _copy_session(role, database, opened)
    except BaseException:
        opened.close()
        raise
    return opened


def restore_table_access(opened: object) -> None:
    """See `_locks.sql.connect_interface.ConnectInterface`. A no-op, since a MySQL role only adds to the
    user's privileges.
    """


def _copy_session(role: str | None, database: str | None, opened: Any) -> None:
    if role != read_row(opened, _READ_SESSION)[0]:
        opened.query(f"SET ROLE {_quoted_role(role)}")
    if database is not None:
        opened.select_db(database)


def _quoted_role(role: str | None) -> str:
    """Quote the result of CURRENT_ROLE() for SET ROLE.

    MySQL returns a list of quoted roles or NONE. MariaDB returns one unquoted name or NULL.
    """
    if role is None or role == "NONE":
        return "NONE"
    return role if role.startswith("`") else "`{}`".format(role.replace("`", "``"))


def _arguments_of_aiomysql(driver: Any) -> Settings:
    """Return an aiomysql connection's arguments. Some are available only as private attributes."""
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
