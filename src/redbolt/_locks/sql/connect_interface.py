"""The dialect interface for connecting, and shared helpers that keep passwords out of error messages."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Protocol

from redbolt._locks.sql.dialect import Dialect, Settings
from redbolt._locks.sql.framework_protocols import DjangoConnection

__all__ = [
    "PERCENT_ENCODING_HINT",
    "ArgumentsGetter",
    "ConnectInterface",
    "describe_error",
    "is_tls_option",
    "read_row",
]

PERCENT_ENCODING_HINT: Final = (
    "in a user name or password, write @ as %40, / as %2F, ? as %3F, & as %26 and # as %23"
)

type ArgumentsGetter = Callable[[], Settings]
"""A function that returns an SQLAlchemy engine's driver arguments. It raises `SetupError` if unknown."""


class ConnectInterface(Dialect, Protocol):
    """The functions with which a dialect module opens connections.

    "Our driver" means synchronous psycopg, or PyMySQL.
    """

    def read_url(self, url: str) -> Settings:
        """Parse a URL into connection settings."""

    def read_settings(self, driver_arguments: Mapping[str, Any]) -> Settings:
        """Extract the connection settings from a driver's arguments."""

    def connect_django(self, wrapper: DjangoConnection) -> object:
        """Connect through a Django wrapper, and return a connection that uses our driver."""

    def adopt(self, connection: Any, driver: Any, arguments: ArgumentsGetter) -> object:
        """Convert a new application connection to our driver, or replace it with an equivalent one.

        Args:
            connection: a DB-API connection.
            driver: the same object, or the asyncio connection that it wraps.
            arguments: returns the connection arguments, for drivers whose connections do not expose them.
        """

    def restore_table_access(self, opened: Any) -> None:
        """Undo ``SET ROLE`` if the session user may use the lock table but the current role may not."""


def is_tls_option(option: str) -> bool:
    """Return whether a driver argument concerns TLS, and so must not be ignored."""
    return any(word in option.lower() for word in ("ssl", "tls"))


def read_row(connection: Any, statement: str) -> tuple[Any, ...]:
    """Execute a statement and return its first row as a tuple, whatever row factory is configured."""
    cursor = connection.cursor()
    cursor.execute(statement)
    row = cursor.fetchall()[0]
    cursor.close()
    return tuple(row.values() if isinstance(row, Mapping) else row)


def describe_error(error: Exception, settings: Mapping[str, Any]) -> str:
    """Describe a client-side error, such as one raised by a hook, without revealing the password."""
    kind = type(error).__name__
    if isinstance(error, UnicodeError):
        return f"{kind}: the driver cannot encode the password or another setting"
    if kind in ("ProgrammingError", "ClientConfigurationError") or type(error).__module__ == "configparser":
        # These errors quote the unparsable text, which may contain the password.
        return f"{kind}: a setting or a hook is invalid"

    text = str(error).partition("\n")[0]
    if any(password in str(error) for password in _passwords(settings)):
        text = "its message is left out, since it contains the password"
    return f"{kind}: {text}"


def _passwords(settings: Mapping[str, Any]) -> Iterable[str]:
    for name, value in settings.items():
        if "passw" in name and value:
            yield value.decode(errors="replace") if isinstance(value, bytes) else str(value)
