"""Creates connections with a client's own connection class."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

from redbolt._old_pickles import dialer_state
from redbolt._redis.clients.tls_alerts import with_alert_reports
from redbolt._redis.clients.tls_files import tls_settings_fault, without_passphrase_prompt
from redbolt._redis.clients.tls_port import with_plaintext_detection
from redbolt._redis.clients.tls_settings import TlsSettings
from redbolt._redis.clients.tls_setup import with_guarded_setup

__all__ = ["Dialer"]

_CONNECT_METHODS = frozenset(("connect", "_connect", "on_connect"))
_ROUTING_OPTIONS = ("connection_pool", "redis_connect_func", "valkey_connect_func")
_NON_ROUTING_OPTIONS = frozenset((
    "username", "password", "credential_provider", "client_name", "protocol", "socket_timeout",
    "socket_connect_timeout",
))  # fmt: skip


class _IdentityKey:
    """Wraps a value that cannot be hashed, and keeps it alive. Equal only to a wrapper of the same object."""

    __slots__ = ("value",)

    def __init__(self, value: object) -> None:
        self.value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _IdentityKey) and other.value is self.value

    def __hash__(self) -> int:
        return id(self.value)


def _hashable(value: object) -> object:
    try:
        hash(value)
    except TypeError:
        return _IdentityKey(value)
    return type(value), value


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class Dialer:
    """An immutable factory that calls ``connection_class(**arguments)``. Dialers compare by value.

    Args:
        connection_class: a class whose objects have the methods and the socket of a redis-py connection.
        arguments: its arguments, as names and values. A value that cannot be hashed equals only itself.
        what: the setting that requires this class, as text, for example "TLS".
        tls: the equivalent TLS settings for the native engine, or None (the default) if that engine cannot
            open these connections. This field is ignored in comparisons.
    """

    connection_class: type
    arguments: tuple[tuple[str, Any], ...]
    what: str
    tls: TlsSettings | None = None

    def _comparison_key(self) -> tuple[object, ...]:
        items = frozenset((name, _hashable(value)) for name, value in self.arguments)
        return self.connection_class, items, self.what

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Dialer):
            return NotImplemented
        return self is other or self._comparison_key() == other._comparison_key()

    def __hash__(self) -> int:
        return hash(self._comparison_key())

    def __repr__(self) -> str:
        return f"<Dialer {self.name}>"

    def __setstate__(self, state: list[Any]) -> None:
        Dialer.__init__(self, *dialer_state(state))

    def __deepcopy__(self, memo: object) -> Dialer:
        return self

    @property
    def name(self) -> str:
        """The name of the connection class. This is the only part of a dialer that appears in messages."""
        return self.connection_class.__name__

    @property
    def why(self) -> str:
        """Why a node with this dialer needs the pure engine, as reported by `redbolt.engine`."""
        what = "this TLS configuration" if self.what == "TLS" else self.what
        return f"{what} is supported only by the pure engine"

    @property
    def reads(self) -> bool:
        """Whether the connection class has its own way to read replies, for example without a server."""
        for base in self.connection_class.__mro__:
            if base.__module__.partition(".")[0] in ("redis", "valkey"):
                return False
            if "read_response" in vars(base):
                return True
        return True

    @property
    def route(self) -> object:
        """A key that identifies custom routing, or None if the address and database identify the server.

        User code may send the connections elsewhere. In that case, keys are equal only for the same
        connection class and arguments, ignoring those in ``_NON_ROUTING_OPTIONS``.
        """
        overrides_connect = any(
            base.__module__.partition(".")[0] not in ("redis", "valkey", "redbolt")
            and _CONNECT_METHODS & vars(base).keys()
            for base in self.connection_class.__mro__
        )
        options = {name: value for name, value in self.arguments if name not in _NON_ROUTING_OPTIONS}
        if not overrides_connect and all(options.get(name) is None for name in _ROUTING_OPTIONS):
            return None
        return self.connection_class, frozenset((name, _hashable(value)) for name, value in options.items())

    def make(self, address: tuple[str, int] | None = None) -> Any:
        """Return a new, unconnected connection object. ``address`` overrides the configured host and port."""
        arguments = dict(self.arguments)
        if address is not None:
            arguments["host"], arguments["port"] = address
        if self.what != "TLS":
            return with_guarded_setup(self.connection_class(**arguments))
        connection = self.connection_class(**without_passphrase_prompt(arguments))
        return with_plaintext_detection(with_alert_reports(with_guarded_setup(connection)))

    def tls_fault(self, error: BaseException) -> str:
        """Return the text of a setup fault if unusable TLS settings explain a failed connect, or else ""."""
        return tls_settings_fault(dict(self.arguments), error)

    def scrubbed(self, text: str) -> str:
        """Mask the values of string arguments with ``***`` in an error from the connection's constructor."""
        values = {str(value) for _, value in self.arguments if isinstance(value, (str, bytes)) and value}
        for value in sorted(values, key=len, reverse=True):
            text = re.sub(rf"(?<!\w){re.escape(value)}(?!\w)", "***", text)
        return text

    def secrets(self) -> list[str]:
        """Return the passwords, which must be masked if a server echoes them."""
        values = [value for name, value in self.arguments if "password" in name and value]
        return [
            value.decode(errors="replace") if isinstance(value, bytes) else str(value) for value in values
        ]
