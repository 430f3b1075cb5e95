"""Connects with PyMySQL, interpreting the settings as mysqlclient does."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import pymysql

from redbolt._locks.sql.connect_interface import is_tls_option
from redbolt._locks.sql.dialect import Settings
from redbolt._locks.sql.mysql.connector import connect, read_settings
from redbolt._locks.sql.mysql.option_file import read_option_file

__all__ = ["connect_like_mysqlclient"]

_KEYWORD_BY_FILE_OPTION: Final = {
    "host": "host",
    "port": "port",
    "user": "user",
    "database": "database",
    "socket": "unix_socket",
}
_DEFAULT_SOCKETS: Final = "/run/mysqld/mysqld.sock", "/var/lib/mysql/mysql.sock", "/tmp/mysql.sock"


def connect_like_mysqlclient(driver_arguments: Mapping[str, Any], **overrides: Any) -> Any:
    """Open a PyMySQL connection to the server that mysqlclient would use. Driver errors propagate."""
    file_options = read_option_file(driver_arguments, _KEYWORD_BY_FILE_OPTION)
    settings = {
        name: value
        for name, value in read_settings(driver_arguments).items()
        if not name.startswith("read_default_")
    }
    for name, keyword in _KEYWORD_BY_FILE_OPTION.items():
        if name in file_options and not settings.get(keyword):
            settings[keyword] = int(file_options[name]) if name == "port" else file_options[name]
    settings |= overrides

    if _has_ca_without_verify_mode(settings, file_options):
        settings["ssl_mode"] = "VERIFY_CA"  # mysqlclient does not verify the host name in this case

    if settings.get("host") not in (None, "", "localhost"):
        if not driver_arguments.get("unix_socket"):
            settings.pop("unix_socket", None)
    elif not settings.get("unix_socket") and (path := _default_socket()):
        try:
            return connect(settings | {"unix_socket": path}, file_options)
        except pymysql.OperationalError:
            pass  # fall back to TCP, which works if the server permits it
    return connect(settings, file_options)


def _has_ca_without_verify_mode(settings: Settings, file_options: Mapping[str, str]) -> bool:
    """Return whether a CA is given without any option that sets the verification mode."""
    nested = settings.get("ssl")
    names = {f"ssl_{name}" for name in nested} if isinstance(nested, Mapping) else set()
    names |= {name for name in (*settings, *file_options) if is_tls_option(name) and name != "ssl"}
    has_verify_mode = any(word in name for name in names for word in ("mode", "verify", "check", "disabled"))
    return bool(names & {"ssl_ca", "ssl_capath"}) and not has_verify_mode


def _default_socket() -> str | None:
    env_path = os.environ.get("MYSQL_UNIX_PORT")
    return next(
        (path for path in ([env_path] if env_path else _DEFAULT_SOCKETS) if Path(path).is_socket()), None
    )
