"""Opens connections through a Django backend, so that its role, signals and current password apply."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from redbolt._locks.sql.connect_interface import ConnectInterface
from redbolt._locks.sql.framework_protocols import DjangoConnection, DjangoConnections

__all__ = ["SettingsSnapshot", "is_in_pooled_transaction", "unwrap", "wrapper_for_alias"]

_SERVER_OPTIONS: Final = ("host", "hostaddr", "unix_socket", "port", "service")
_ADDRESS_OPTIONS: Final = (*_SERVER_OPTIONS, "dbname", "database", "options")
_MAX_PID: Final = 1 << 22  # the highest possible process id on Linux
_SECRETS: Final = ("password", "passwd")
_CREDENTIALS: Final = ("user", *_SECRETS)


class SettingsSnapshot:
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

    def connect(self, dialect: ConnectInterface) -> object:
        """Open a psycopg or PyMySQL connection through a new, private Django database wrapper."""
        settings: Mapping[str, Any] = self._wrapper.settings_dict
        params = self._wrapper.get_connection_params()
        # Django now uses another database, but our leases are still in the original one.
        if _address_values(params) != _address_values(self.params):
            settings = self._settings
            is_same_server = _address_values(params, _SERVER_OPTIONS) == _address_values(
                self.params, _SERVER_OPTIONS
            )
            credentials = {name: params[name] for name in _CREDENTIALS if is_same_server and name in params}
            params = self.params | credentials

        options = {name: value for name, value in settings["OPTIONS"].items() if name != "pool"}
        private_wrapper = _without_pool(type(self._wrapper))(
            {**settings, "OPTIONS": options, "AUTOCOMMIT": True}, self._wrapper.alias
        )
        private_wrapper.get_connection_params = params.copy
        # Normally set by get_connection_params(), which is replaced above.
        private_wrapper.isolation_level = getattr(self._wrapper, "isolation_level", None)

        try:
            with _registered_under_alias(private_wrapper):
                return dialect.connect_django(private_wrapper)
        except BaseException:
            private_wrapper.close()
            raise
        finally:
            private_wrapper.connection = None


def _without_pool(backend: type[DjangoConnection]) -> type[DjangoConnection]:
    """Return the built-in Django backend that a pooling backend extends, or any other backend unchanged."""
    if not any("pool" in cls.__module__ and "get_new_connection" in vars(cls) for cls in backend.__mro__):
        return backend
    return next(cls for cls in backend.__mro__ if cls.__module__.startswith("django."))


def _address_values(params: Mapping[str, Any], names: tuple[str, ...] = _ADDRESS_OPTIONS) -> list[object]:
    return list(map(params.get, names))


def unwrap(connection: DjangoConnection) -> tuple[DjangoConnection, int]:
    """Return the Django database wrapper behind a connection proxy, and an id for its settings.

    The id is the same in all threads.
    """
    wrapper = connection.ops.connection
    settings = wrapper.settings_dict if wrapper is connection else _connections().settings[wrapper.alias]
    return wrapper, id(settings)


def wrapper_for_alias(alias: str) -> DjangoConnection | None:
    """Return the wrapper for a database alias, or None if this process has not configured that alias."""
    return _connections()[alias] if _is_configured(alias) else None


def is_in_pooled_transaction(alias: str) -> bool:
    """Return whether this thread has an open transaction behind PgBouncer.

    PgBouncer is recognised by the random backend pid that it reports.
    """
    wrapper = wrapper_for_alias(alias)
    if not getattr(wrapper, "in_atomic_block", False):
        return False
    info = getattr(wrapper.connection, "info", None) if wrapper else None
    try:
        return not 0 < getattr(info, "backend_pid", 1) <= _MAX_PID
    except Exception:  # the driver raises an error if the connection is closed
        return False


def _is_configured(alias: str) -> bool:
    conf = sys.modules.get("django.conf")
    if "django.db" not in sys.modules or conf is None or not conf.settings.configured:
        return False
    return alias in _connections().settings


def _connections() -> DjangoConnections:
    connections: DjangoConnections = sys.modules["django.db"].connections
    return connections


@contextmanager
def _registered_under_alias(private_wrapper: DjangoConnection) -> Iterator[None]:
    """Temporarily register a wrapper under its alias in ``django.db.connections``, for this thread.

    Receivers of ``connection_created`` may look up the alias, and would otherwise open a connection that
    nobody closes.
    """
    if not _is_configured(private_wrapper.alias):
        yield
        return

    connections = _connections()
    former = connections[private_wrapper.alias]
    connections[private_wrapper.alias] = private_wrapper
    try:
        yield
    finally:
        connections[private_wrapper.alias] = former
