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

from redbolt._locks.sessions.backend import Unavailable
from redbolt._locks.sql.connect_interface import PERCENT_ENCODING_HINT, describe_error, is_tls_option
from redbolt._locks.sql.dialect import Connector, Settings
from redbolt._locks.sql.mysql.errors import translate_error
from redbolt._locks.sql.mysql.option_file import read_option_file
from redbolt._locks.sql.mysql.tls import read_tls, unverified_context
from redbolt._redis.clients.url_typos import options_may_be_secret
from redbolt.errors import SetupError

__all__ = ["TIMEOUTS", "connect", "open_connection", "read_settings", "read_url"]

TIMEOUTS: Final = {"connect_timeout": 10, "read_timeout": 10, "write_timeout": 10}
_KEYWORDS: Final = frozenset(inspect.signature(pymysql.connections.Connection).parameters)
_OPTION_ALIASES: Final = {"db": "database", "passwd": "password"}
# These options are ignored, since their values may be classes or converters from another driver.
_IGNORED_OPTIONS: Final = ("conv", "cursorclass")


class _Connection(pymysql.connections.Connection):
    """A connection whose ``ssl`` argument is an SSLContext, or is omitted to use TLS if available."""

    client_flag: int
    server_capabilities: int

    def _create_ssl_ctx(self, given: object) -> ssl.SSLContext:
        """Avoid loading the system's CA certificates, which is slow.

        PyMySQL would load them even when it verifies nothing.
        """
        return given if isinstance(given, ssl.SSLContext) else unverified_context()

    def _get_server_information(self) -> None:
        """Fail if TLS is required but not offered. Before version 1.2, PyMySQL would continue without TLS."""
        super()._get_server_information()  # type: ignore[misc]
        if self.client_flag & CLIENT.SSL and not self.server_capabilities & CLIENT.SSL:
            raise SetupError("TLS is required, but the server does not offer it")


def read_url(url: str) -> Settings:
    """Parse a URL into connection settings."""
    credentials, rest = _split_credentials(url)
    user, _, password = credentials.partition(":")
    parts = None
    with suppress(ValueError):  # the error message may contain part of the password
        split = urlsplit(f"//{rest}")
        port = split.port or 3306
        parts = split
    if parts is None:
        raise ValueError("a MySQL URL must have one host, and a port from 1 to 65535")
    if re.search("[=@]", parts.fragment):
        raise ValueError(PERCENT_ENCODING_HINT)

    texts = {"host": parts.hostname, "user": user, "password": password, "database": parts.path[1:]}
    named = {name: unquote(text, errors="surrogateescape") for name, text in texts.items() if text}
    options = {name.replace("-", "_"): text for name, text in parse_qsl(parts.query)}

    try:
        return _read_options({"port": port, **named, **options})
    except ValueError as error:
        if "no option" not in str(error) or not options_may_be_secret(url):
            raise
    # Do not name the option, since it may be part of a password.
    raise ValueError(f"PyMySQL does not know one of the options; {PERCENT_ENCODING_HINT}")


def _split_credentials(url: str) -> tuple[str, str]:
    """Split a URL into ``user:password`` and the rest.

    `urlsplit` would mistake brackets in a password for an IPv6 address.
    """
    rest = url.partition("://")[2]
    credentials = re.match("([^/?#]*)@", rest)
    return (credentials[1], rest[credentials.end() :]) if credentials else ("", rest)


def _read_options(driver_arguments: Mapping[str, Any]) -> Settings:
    if unknown := sorted(name for name in driver_arguments.keys() - _KEYWORDS if not is_tls_option(name)):
        raise ValueError(f"PyMySQL has no option {unknown[0]!r}")
    return read_settings(driver_arguments)


def read_settings(driver_arguments: Mapping[str, Any]) -> Settings:
    """Return the driver arguments that PyMySQL understands. TLS options are never dropped."""
    settings = {
        _OPTION_ALIASES.get(name, name): value
        for name, value in driver_arguments.items()
        if (name in _KEYWORDS and name not in _IGNORED_OPTIONS) or is_tls_option(name)
    }
    read_tls(_tls_options(settings), {})
    return settings


def _tls_options(settings: Mapping[str, Any]) -> Settings:
    return {name: value for name, value in settings.items() if is_tls_option(name)}


def connect(driver_arguments: Mapping[str, Any], file_options: Mapping[str, str] | None = None) -> Any:
    """Open a connection directly from settings. Driver errors propagate unchanged."""
    file_options = read_option_file(driver_arguments) if file_options is None else file_options
    tls = read_tls(_tls_options(driver_arguments), _tls_options(file_options))
    arguments = {name: value for name, value in driver_arguments.items() if not is_tls_option(name)}
    arguments |= {**tls.arguments(), **TIMEOUTS, "autocommit": True}
    arguments.pop("compress", None)  # PyMySQL does not support compression, and our statements are short
    if ";" in (arguments.get("init_command") or ""):
        arguments["client_flag"] = int(arguments.get("client_flag", 0)) | CLIENT.MULTI_STATEMENTS

    password = arguments.pop("password", None) or file_options.get("password", "")
    if isinstance(password, bytes):
        return _Connection(password=password, **arguments)
    try:
        return _Connection(password=password.encode("utf-8", "surrogateescape"), **arguments)
    except pymysql.OperationalError as error:
        if error.args[0] != ER.ACCESS_DENIED_ERROR or not "\x7f" < max(password, default="") <= "\xff":
            raise
    return _Connection(password=password.encode("latin-1"), **arguments)  # retry with PyMySQL's own encoding


def open_connection(settings: Mapping[str, Any], connector: Connector | None) -> Any:
    """Open a connection in autocommit mode. Blocks, and raises `SetupError` or `Unavailable`."""
    try:
        opened = connect(settings) if connector is None else connector()
        opened.autocommit(True)
    except Exception as error:  # do not chain this error, since it may contain the password
        failure = _translate_connect_error(error, settings)
    else:
        return opened
    raise failure


def _translate_connect_error(error: Exception, settings: Mapping[str, Any]) -> Exception:
    if isinstance(error, SetupError):
        return SetupError(str(error))
    if isinstance(error, TimeoutError):
        return Unavailable("not connected in time")

    cause = error.__cause__ or error.__context__
    # Aiomysql's own message does not mention the certificate error.
    if isinstance(cause, OSError) and "CERTIFICATE" in str(cause):
        return SetupError(str(cause))
    if isinstance(error, (pymysql.Error, OSError)):
        return translate_error(error)

    error = getattr(error, "orig", None) or error  # unwrap an SQLAlchemy error
    if len(error.args) > 1 and isinstance(error.args[0], int):  # all drivers use the same error codes
        return translate_error(pymysql.OperationalError(*error.args[:2]))
    return SetupError(describe_error(error, settings))
