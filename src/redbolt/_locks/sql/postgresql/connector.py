"""Parses connection settings for PostgreSQL, and opens connections."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

import psycopg

from redbolt._locks.sessions.backend import Unavailable
from redbolt._locks.sql.connect_interface import PERCENT_ENCODING_HINT, describe_error, is_tls_option
from redbolt._locks.sql.dialect import Connector, Settings
from redbolt._locks.sql.postgresql import hosts
from redbolt._redis.clients.url_typos import options_may_be_secret
from redbolt.errors import SetupError

__all__ = ["TIMEOUTS", "connect", "open_connection", "read_settings", "read_url"]

TIMEOUTS: Final = {"connect_timeout": 10}
_KEYWORDS: Final = frozenset(option.keyword.decode() for option in psycopg.pq.Conninfo.get_defaults())
_ASYNCPG_SSL_OPTION: Final = re.compile(
    r"(?<=[?&])ssl=(?=(disable|allow|prefer|require|verify-ca|verify-full)(&|$))"
)
# Connection errors are recognised by their class name, so that this works with any driver.
_CONNECTION_ERRORS: Final = ("OperationalError", "ConnectionTimeout")
# Connection errors have no SQLSTATE, so permanent failures are recognised by their message.
_PERMANENT_ERROR_PATTERN: Final = (
    "password|authentication failed|does not exist|pg_hba|permission denied (for|to)|not permitted|no such "
    "(database|user)|certificate|private key|not support SSL|rejected SSL"
    "|invalid .* value|unsupported startup"
)
# libpq quotes the name of a TLS file that it cannot use, but a program may have passed the key itself.
_POSSIBLE_KEY_PATTERN: Final = r"""(?x)
    -----BEGIN
    | load\ SSL\ engine                          # libpq takes what precedes a colon for an engine's name
    | (?: key\ file | certificate\ file | SSL\ key )\ "
      (?! [^"\n]{1,40}" | [^"\n]+\.\w{1,5}" )    # unless the name is too short for a key, or has an extension
"""
_POSSIBLE_KEY_MESSAGE: Final = (
    "a TLS certificate or key file cannot be used, and its name is hidden, since it may be a key itself:"
    " sslkey, sslcert and sslrootcert each take the path of a file"
)


def read_url(url: str) -> Settings:
    """Parse a URL into connection settings."""
    if "sslmode=" not in url:
        url = _ASYNCPG_SSL_OPTION.sub("sslmode=", url)

    try:
        settings = psycopg.conninfo.conninfo_to_dict(f"postgresql://{url.partition('://')[2]}")
    except (psycopg.ProgrammingError, UnicodeError) as error:
        # Raise outside this handler: the error may contain the password, so it must not be chained.
        problem = _describe_url_error(url, str(error))
    else:
        if re.fullmatch(r"[\d, ]*", str(settings.get("port", ""))):
            return settings
        problem = "its port is not a number"
    raise ValueError(f"the PostgreSQL URL cannot be read: {problem}")


def _describe_url_error(url: str, message: str) -> str:
    option = re.search(r'query parameter: "(\w+)"', message)
    if option is None:
        return "encode special characters in UTF-8, and % as %25"
    if options_may_be_secret(url):
        return f"libpq does not know one of its options; {PERCENT_ENCODING_HINT}"
    return f"libpq has no option {option[1]!r}"


def read_settings(driver_arguments: Mapping[str, Any]) -> Settings:
    """Return the driver arguments that libpq understands. An unknown TLS option raises `ValueError`."""
    if unknown := [name for name in driver_arguments if name not in _KEYWORDS and is_tls_option(name)]:
        raise ValueError(f"libpq has no option {unknown[0]!r}")
    return {name: value for name, value in driver_arguments.items() if name in _KEYWORDS}


def connect(settings: Mapping[str, Any]) -> psycopg.Connection:
    """Open a connection directly from settings. Driver errors propagate unchanged."""
    arguments: Settings = {**TIMEOUTS, **settings}
    if hosts.is_multi_host_primary_only(arguments):
        return hosts.connect_to_primary(arguments, psycopg.connect)
    return psycopg.connect(**arguments)


def open_connection(settings: Mapping[str, Any], connector: Connector | None) -> psycopg.Connection:
    """Open a connection. Blocks, and raises `SetupError` or `Unavailable`."""
    try:
        opened: psycopg.Connection = connect(settings) if connector is None else connector()
        opened.commit()  # commit any settings made by the application's hooks
    except Exception as error:  # do not chain this error, since it may contain the password
        failure = _translate_connect_error(error, settings)
    else:
        return opened
    raise failure


def _translate_connect_error(error: Exception, settings: Mapping[str, Any]) -> Exception:
    if isinstance(error, SetupError):
        return SetupError(str(error))

    error = error.__cause__ if _is_wrapper(error) and isinstance(error.__cause__, Exception) else error
    # Pg8000 reports a server error as a dict of fields.
    if error.args and isinstance(fields := error.args[0], dict) and "M" in fields:
        error = psycopg.OperationalError(fields["M"])

    has_code = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    is_connection_error = has_code or isinstance(error, OSError) or type(error).__name__ in _CONNECTION_ERRORS
    text = (str(error) or "not connected in time") if is_connection_error else describe_error(error, settings)
    if re.search(_POSSIBLE_KEY_PATTERN, text):
        return SetupError(_POSSIBLE_KEY_MESSAGE)

    # The message has one line per address tried.
    if refusal := re.search(f".*({_PERMANENT_ERROR_PATTERN}).*", text):
        return SetupError(refusal[0])
    if not is_connection_error and isinstance(error, (TypeError, ValueError, psycopg.ProgrammingError)):
        return SetupError(text)
    return Unavailable(text.partition("\n")[0])


def _is_wrapper(error: Exception) -> bool:
    """Return whether an error is Django's or SQLAlchemy's wrapper around a driver error."""
    return type(error).__module__.startswith(("django.db", "sqlalchemy."))
