"""Logging in to MySQL and MariaDB."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from functools import partial
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

import pymysql

from redbolt._sql.dialect import (
    Borrow,
    Settings,
)
from redbolt._sql.mysql.errors import meaning

__all__ = ["DRIVERS", "log_in", "read_settings", "read_url"]

DRIVERS: Final = ("pymysql",)
_KEYWORDS: Final = frozenset(inspect.signature(pymysql.connections.Connection).parameters)
_OURS: Final = {"autocommit": True, "connect_timeout": 10, "read_timeout": 10, "write_timeout": 10}
_SSL_MODES: Final[dict[str, dict[str, Any]]] = {
    "DISABLED": {"ssl_disabled": True},
    "PREFERRED": {},
    "REQUIRED": {"ssl": {"check_hostname": False}},
    "VERIFY_CA": {"ssl_verify_cert": True},
    "VERIFY_IDENTITY": {"ssl_verify_cert": True, "ssl_verify_identity": True},
}


def read_url(url: str) -> Settings:
    """The settings in a URL."""
    parts = urlsplit(url)
    try:
        port = parts.port or 3306
    except ValueError:
        raise ValueError("the URL of MySQL has one host, and a port from 1 to 65535") from None

    texts = {"host": parts.hostname, "user": parts.username, "password": parts.password}
    named = {name: unquote(text) for name, text in {**texts, "database": parts.path[1:]}.items() if text}

    booleans = {"true": True, "1": True, "false": False, "0": False}
    options = {
        name.replace("-", "_"): booleans.get(text.lower(), text) if name.startswith("ssl") else text
        for name, text in parse_qsl(parts.query)
    }
    return read_settings({"port": port, **named, **options})


def read_settings(given: Mapping[str, Any]) -> Settings:
    """The arguments for PyMySQL, from its own or from those of mysqlclient."""
    settings = {name: value for name, value in given.items() if name not in ("conv", "ssl_mode")}
    mode = _SSL_MODES.get(str(given.get("ssl_mode", "PREFERRED")).upper())
    if mode is None:
        raise ValueError(f"ssl_mode must be one of {', '.join(_SSL_MODES)}")
    if unknown := sorted(settings.keys() - _KEYWORDS):
        raise ValueError(f"PyMySQL has no option {unknown[0]!r}")
    if mode.get("ssl_verify_cert") and isinstance(files := settings.get("ssl"), dict):
        mode = mode | {f"ssl_{name}": files.get(name) for name in ("ca", "cert", "key")}  # they replace `ssl`
    return mode | settings


def log_in(settings: Mapping[str, Any], borrow: Borrow | None) -> Any:
    """Open a connection in autocommit mode. Blocks, and raises `SetupError` or `Unavailable`."""
    try:
        connect: Borrow = borrow or partial(pymysql.connect, **{**settings, **_OURS})
        opened = connect()
        opened.autocommit(True)
    except Exception as error:
        raise meaning(error) from error
    return opened
