"""Opens connections through a Django backend, so that its role, signals and current password apply."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from redbolt._sql.frameworks import DjangoConnection, DjangoConnections
from redbolt._sql.logins import Logins

__all__ = ["Login", "configured", "is_in_pooled_transaction", "unwrap"]

_SERVER: Final = ("host", "hostaddr", "unix_socket", "port", "service")
_ADDRESS_OPTIONS: Final = (*_SERVER, "dbname", "database", "options")
_HIGHEST_PID: Final = 1 << 22  # the highest possible process id on Linux
_SECRETS: Final = ("password", "passwd")
_CREDENTIALS: Final = ("user", *_SECRETS)


class Login:
    """A snapshot of a Django wrapper's database settings. Credentials are reread for each connection.

    Attributes:
        params: the driver's arguments at the time of the snapshot.
        key: equal for snapshots that can share connections. It excludes the password, which may expire.
    """

    def __init__(self, wrapper: DjangoConnection) -> None:
        self._wrapper = wrapper
        self._settings = {**wrapper.settings_dict, "OPTIONS": {**wrapper.settings_dict["OPTIONS"]}}
        self.params = wrapper.get_connection_params()

        options = [item for item in self._settings["OPTIONS"].items() if item[0] not in _SECRETS]
        self.key = f"{_address_values(self.params)} {self._settings['USER']} {options}"

    def is_outdated(self) -> bool:
        """Return whether Django's database settings have changed since this snapshot was taken."""
        return self._wrapper.settings_dict != self._settings

    def connect(self, dialect: Logins) -> object:
        """Open a psycopg or PyMySQL connection through a new, private Django database wrapper."""
        settings: Mapping[str, Any] = self._wrapper.settings_dict
        params = self._wrapper.get_connection_params()
        # Django now uses another database, but our leases are still in the original one.
        if _address_values(params) != _address_values(self.params):
            settings = self._settings
            is_same_server = _address_values(params, _SERVER) == _address_values(self.params, _SERVER)
            credentials = {name: params[name] for name in _CREDENTIALS if is_same_server and name in params}
            params = self.params | credentials

        options = {name: value for name, value in settings["OPTIONS"].items() if name != "pool"}
        own = _without_pool(type(self._wrapper))(
            {**settings, "OPTIONS": options, "AUTOCOMMIT": True}, self._wrapper.alias
        )
        own.get_connection_params = params.copy
        # Normally set by get_connection_params(), which is replaced above.
        own.isolation_level = getattr(self._wrapper, "isolation_level", None)

        try:
            with _standing_in(own):
                return dialect.connect_django(own)
        except BaseException:
            own.close()
            raise
        finally:
            own.connection = None


def _without_pool(backend: type[DjangoConnection]) -> type[DjangoConnection]:
    """Return the built-in Django backend that a pooling backend extends, or any other backend unchanged."""
    if not any("pool" in kind.__module__ and "get_new_connection" in vars(kind) for kind in backend.__mro__):
        return backend
    return next(kind for kind in backend.__mro__ if kind.__module__.startswith("django."))


def _address_values(params: Mapping[str, Any], names: tuple[str, ...] = _ADDRESS_OPTIONS) -> list[object]:
    return list(map(params.get, names))


def unwrap(given: DjangoConnection) -> tuple[DjangoConnection, int]:
    """Return the Django database wrapper behind a connection proxy, and an id for its settings.

    The id is the same in all threads.
    """
    wrapper = given.ops.connection
    settings = wrapper.settings_dict if wrapper is given else _connections().settings[wrapper.alias]
    return wrapper, id(settings)


def configured(alias: str) -> DjangoConnection | None:
    """Return the wrapper for a database alias, or None if this process has not configured that alias."""
    return _connections()[alias] if _is_configured(alias) else None


def is_in_pooled_transaction(alias: str) -> bool:
    """Return whether this thread has an open transaction behind PgBouncer.

    PgBouncer is recognised by the random backend pid that it reports.
    """
    wrapper = configured(alias)
    if not getattr(wrapper, "in_atomic_block", False):
        return False
    info = getattr(wrapper.connection, "info", None) if wrapper else None
    try:
        return not 0 < getattr(info, "backend_pid", 1) <= _HIGHEST_PID
    except Exception:  # the driver raises an error if the connection is closed
        return False


def _is_configured(alias: str) -> bool:
    if "django.db" not in sys.modules or not sys.modules["django.conf"].settings.configured:
        return False
    return alias in _connections().settings


def _connections() -> DjangoConnections:
    connections: DjangoConnections = sys.modules["django.db"].connections
    return connections


@contextmanager
def _standing_in(own: DjangoConnection) -> Iterator[None]:
    """Temporarily register a wrapper under its alias in ``django.db.connections``, for this thread.

    Receivers of ``connection_created`` may look up the alias, and would otherwise open a connection that
    nobody closes.
    """
    if not _is_configured(own.alias):
        yield
        return

    connections = _connections()
    former = connections[own.alias]
    connections[own.alias] = own
    try:
        yield
    finally:
        connections[own.alias] = former
