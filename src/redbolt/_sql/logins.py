"""What a kind of database provides for logging in, and what all kinds do to keep passwords out of errors."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Protocol, TypeAlias

from redbolt._sql.dialect import Dialect, Settings
from redbolt._sql.frameworks import DjangoConnection

__all__ = ["ENCODE", "Arguments", "Logins", "describe", "is_about_tls", "read_row"]

ENCODE: Final = "in a user name or password, write @ as %40, / as %2F, ? as %3F, & as %26 and # as %23"

Arguments: TypeAlias = Callable[[], Settings]
"""Returns what an engine passes to its driver, or raises `SetupError` if that cannot be known."""


class Logins(Dialect, Protocol):
    """The module for one kind of database. "Our driver" is psycopg or PyMySQL, for threads."""

    def read_url(self, url: str) -> Settings:
        """The settings in a URL."""

    def read_settings(self, given: Mapping[str, Any]) -> Settings:
        """The settings in the arguments of a driver."""

    def connect_django(self, wrapper: DjangoConnection) -> object:
        """Let a wrapper connect. Returns a connection of our driver."""

    def adopt(self, connection: Any, driver: Any, arguments: Arguments) -> object:
        """Turn a new connection of the application into one of our driver, or replace it with one.

        Args:
            connection: has the Python Database API.
            driver: the same, or the connection for asyncio that it adapts.
            arguments: for drivers whose connections do not show how they have logged in.
        """

    def keep_former_rights(self, opened: Any) -> None:
        """Give up an assumed role if only the login itself may use the table."""


def is_about_tls(option: str) -> bool:
    """Whether an argument of some driver must not be ignored."""
    return any(word in option.lower() for word in ("ssl", "tls"))


def read_row(connection: Any, statement: str) -> tuple[Any, ...]:
    """The first row of a statement, whatever type of rows the application has chosen."""
    cursor = connection.cursor()
    cursor.execute(statement)
    row = cursor.fetchall()[0]
    cursor.close()
    return tuple(row.values() if isinstance(row, Mapping) else row)


def describe(error: Exception, settings: Mapping[str, Any]) -> str:
    """A message for an error that is no reply of a server, such as one of a hook. It shows no password."""
    kind = type(error).__name__
    if isinstance(error, UnicodeError):
        return f"{kind}: the driver cannot encode the password or another setting"
    if kind in ("ProgrammingError", "ClientConfigurationError") or type(error).__module__ == "configparser":
        return f"{kind}: a setting or a hook is invalid"  # these quote the text that cannot be parsed

    text = str(error).partition("\n")[0]
    if any(password in str(error) for password in _passwords(settings)):
        text = "its message is left out, since it contains the password"
    return f"{kind}: {text}"


def _passwords(settings: Mapping[str, Any]) -> Iterable[str]:
    for name, value in settings.items():
        if "passw" in name and value:
            yield value.decode(errors="replace") if isinstance(value, bytes) else str(value)
