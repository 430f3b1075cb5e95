"""Connects with PyMySQL, interpreting the settings as mysqlclient does."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import pymysql

from redbolt._sql.dialect import Settings
from redbolt._sql.logins import is_about_tls
from redbolt._sql.mysql.login import connect, read_settings
from redbolt._sql.mysql.option_file import options_in_file

__all__ = ["connect_like_mysqlclient"]

_OF_FILE: Final = {
    "host": "host",
    "port": "port",
    "user": "user",
    "database": "database",
    "socket": "unix_socket",
}
_USUAL_SOCKETS: Final = "/run/mysqld/mysqld.sock", "/var/lib/mysql/mysql.sock", "/tmp/mysql.sock"


def connect_like_mysqlclient(given: Mapping[str, Any], **overrides: Any) -> Any:
    """Open a PyMySQL connection to the server that mysqlclient would use. Driver errors propagate."""
    in_file = options_in_file(given, _OF_FILE)
    settings = {
        name: value for name, value in read_settings(given).items() if not name.startswith("read_default_")
    }
    for name, keyword in _OF_FILE.items():
        if name in in_file and not settings.get(keyword):
            settings[keyword] = int(in_file[name]) if name == "port" else in_file[name]
    settings |= overrides

    if _names_only_authority(settings, in_file):
        settings["ssl_mode"] = "VERIFY_CA"  # mysqlclient does not verify the host name in this case

    if settings.get("host") not in (None, "", "localhost"):
        if not given.get("unix_socket"):
            settings.pop("unix_socket", None)
    elif not settings.get("unix_socket") and (path := _default_socket()):
        try:
            return connect(settings | {"unix_socket": path}, in_file)
        except pymysql.OperationalError:
            pass  # fall back to TCP, which works if the server permits it
    return connect(settings, in_file)


def _names_only_authority(settings: Settings, in_file: Mapping[str, str]) -> bool:
    """Return whether a CA is given without any option that sets the verification mode."""
    nested = settings.get("ssl")
    names = {f"ssl_{name}" for name in nested} if isinstance(nested, Mapping) else set()
    names |= {name for name in (*settings, *in_file) if is_about_tls(name) and name != "ssl"}
    says_what = any(word in name for name in names for word in ("mode", "verify", "check", "disabled"))
    return bool(names & {"ssl_ca", "ssl_capath"}) and not says_what


def _default_socket() -> str | None:
    named = os.environ.get("MYSQL_UNIX_PORT")
    return next((path for path in ([named] if named else _USUAL_SOCKETS) if Path(path).is_socket()), None)
