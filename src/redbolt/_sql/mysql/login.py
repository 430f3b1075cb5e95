"""Parses connection settings for MySQL and MariaDB, and opens connections."""

from __future__ import annotations

import inspect
import re
import ssl
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

import pymysql
from pymysql.constants import CLIENT, ER

from redbolt._sessions.backend import Unavailable
from redbolt._sql.dialect import Borrow, Settings
from redbolt._sql.logins import ENCODE, describe, is_about_tls
from redbolt._sql.mysql.errors import meaning
from redbolt._sql.mysql.option_file import options_in_file
from redbolt._sql.mysql.tls import read_tls, unchecked_context
from redbolt.errors import SetupError

__all__ = ["TIMEOUTS", "connect", "log_in", "read_settings", "read_url"]

TIMEOUTS: Final = {"connect_timeout": 10, "read_timeout": 10, "write_timeout": 10}
_KEYWORDS: Final = frozenset(inspect.signature(pymysql.connections.Connection).parameters)
_RENAMED: Final = {"db": "database", "passwd": "password"}
# These options are ignored, since their values may be classes or converters from another driver.
_FOR_RESULTS: Final = ("conv", "cursorclass")


class _Connection(pymysql.connections.Connection):
    """A connection whose ``ssl`` argument is an SSLContext, or is omitted to use TLS if available."""

    client_flag: int
    server_capabilities: int

    def _create_ssl_ctx(self, given: object) -> ssl.SSLContext:
        """Avoid loading the system's CA certificates, which is slow.

        PyMySQL would load them even when it verifies nothing.
        """
        return given if isinstance(given, ssl.SSLContext) else unchecked_context()

    def _get_server_information(self) -> None:
        """Fail if TLS is required but not offered. Before version 1.2, PyMySQL would continue without TLS."""
        super()._get_server_information()  # type: ignore[misc]
        if self.client_flag & CLIENT.SSL and not self.server_capabilities & CLIENT.SSL:
            raise SetupError("TLS is required, but the server does not offer it")


def read_url(url: str) -> Settings:
    """Parse a URL into connection settings."""
    login, rest = _split_login(url)
    user, _, password = login.partition(":")
    parts = None
    with suppress(ValueError):  # the error message may contain part of the password
        split = urlsplit(f"//{rest}")
        port = split.port or 3306
        parts = split
    if parts is None:
        raise ValueError("a MySQL URL must have one host, and a port from 1 to 65535")
    if re.search("[=@]", parts.fragment):
        raise ValueError(ENCODE)

    texts = {"host": parts.hostname, "user": user, "password": password, "database": parts.path[1:]}
    named = {name: unquote(text, errors="surrogateescape") for name, text in texts.items() if text}
    options = {name.replace("-", "_"): text for name, text in parse_qsl(parts.query)}

    try:
        return _read_options({"port": port, **named, **options})
    except ValueError as error:
        if "no option" not in str(error) or not re.search("@|passw(or)?d=", parts.query):
            raise
    # Do not name the option, since it may be part of a password.
    raise ValueError(f"PyMySQL does not know one of the options; {ENCODE}")


def _split_login(url: str) -> tuple[str, str]:
    """Split a URL into ``user:password`` and the rest.

    `urlsplit` would mistake brackets in a password for an IPv6 address.
    """
    rest = url.partition("://")[2]
    login = re.match("([^/?#]*)@", rest)
    return (login[1], rest[login.end() :]) if login else ("", rest)


def _read_options(given: Mapping[str, Any]) -> Settings:
    if unknown := sorted(name for name in given.keys() - _KEYWORDS if not is_about_tls(name)):
        raise ValueError(f"PyMySQL has no option {unknown[0]!r}")
    return read_settings(given)


def read_settings(given: Mapping[str, Any]) -> Settings:
    """Return the driver arguments that PyMySQL understands. TLS options are never dropped."""
    settings = {
        _RENAMED.get(name, name): value
        for name, value in given.items()
        if (name in _KEYWORDS and name not in _FOR_RESULTS) or is_about_tls(name)
    }
    read_tls(_about_tls(settings), {})
    return settings


def _about_tls(settings: Mapping[str, Any]) -> Settings:
    return {name: value for name, value in settings.items() if is_about_tls(name)}


def connect(given: Mapping[str, Any], in_file: Mapping[str, str] | None = None) -> Any:
    """Open a connection directly from settings. Driver errors propagate unchanged."""
    in_file = options_in_file(given) if in_file is None else in_file
    tls = read_tls(_about_tls(given), _about_tls(in_file))
    arguments = {name: value for name, value in given.items() if not is_about_tls(name)}
    arguments |= {**tls.arguments(), **TIMEOUTS, "autocommit": True}
    arguments.pop("compress", None)  # PyMySQL does not support compression, and our statements are short
    if ";" in (arguments.get("init_command") or ""):
        arguments["client_flag"] = int(arguments.get("client_flag", 0)) | CLIENT.MULTI_STATEMENTS

    password = arguments.pop("password", None) or in_file.get("password", "")
    if isinstance(password, bytes):
        return _Connection(password=password, **arguments)
    try:
        return _Connection(password=password.encode("utf-8", "surrogateescape"), **arguments)
    except pymysql.OperationalError as error:
        if error.args[0] != ER.ACCESS_DENIED_ERROR or not "\x7f" < max(password, default="") <= "\xff":
            raise
    return _Connection(password=password.encode("latin-1"), **arguments)  # retry with PyMySQL's own encoding


def log_in(settings: Mapping[str, Any], borrow: Borrow | None) -> Any:
    """Open a connection in autocommit mode. Blocks, and raises `SetupError` or `Unavailable`."""
    try:
        opened = connect(settings) if borrow is None else borrow()
        opened.autocommit(True)
    except Exception as error:  # do not chain this error, since it may contain the password
        failure = _meaning(error, settings)
    else:
        return opened
    raise failure


def _meaning(error: Exception, settings: Mapping[str, Any]) -> Exception:
    if isinstance(error, SetupError):
        return SetupError(str(error))
    if isinstance(error, TimeoutError):
        return Unavailable("not connected in time")

    cause = error.__cause__ or error.__context__
    # Aiomysql's own message does not mention the certificate error.
    if isinstance(cause, OSError) and "CERTIFICATE" in str(cause):
        return SetupError(str(cause))
    if isinstance(error, (pymysql.Error, OSError)):
        return meaning(error)

    error = getattr(error, "orig", None) or error  # unwrap an SQLAlchemy error
    if len(error.args) > 1 and isinstance(error.args[0], int):  # all drivers use the same error codes
        return meaning(pymysql.OperationalError(*error.args[:2]))
    return SetupError(describe(error, settings))
