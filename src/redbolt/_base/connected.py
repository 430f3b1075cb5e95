"""Lets constructors accept the factory returned by `connect` in place of a server."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any, Final

from redbolt._base.log import warn_once
from redbolt._base.signatures import library_class, options_of

__all__ = [
    "Connected",
    "check_ignored_defaults",
    "check_unsupported_defaults",
    "inherit_defaults",
    "one_server",
    "prefix_for",
    "schema_for",
    "without_defaults",
]

# The only options inherited from a `Connected` passed as the server.
_INHERITED_OPTIONS: Final = "prefix", "schema"
# Defaults that only affect speed or housekeeping. An object that ignores any other default is refused.
_TUNING_OPTIONS: Final = frozenset((
    "engine", "node_timeout", "sleep", "retry_delay", "waiting", "max_handoffs", "local_queue",
    "confirm_release", "confirm_reentry", "expire_idle",
))  # fmt: skip


class Connected:
    """The base class of the `connect` factory. It stores the servers and the default lock options."""

    __slots__ = ("_nodes", "_options")

    def __init__(self, nodes: tuple[Any, ...], options: Mapping[str, Any]) -> None:
        self._nodes = nodes
        self._options = options


def one_server(client: Any) -> Any:
    """Return the single server of a `Connected`. Any other client is returned unchanged."""
    if not isinstance(client, Connected):
        return client
    if len(client._nodes) > 1:
        raise ValueError(
            "this lock uses one server, but the factory has several: use red_lock, or connect to one server"
        )
    return client._nodes[0]


def prefix_for(client: Any, prefix: Any) -> Any:
    """Return the lock's own prefix, or the `Connected` default if it has none."""
    return client._options.get("prefix", "") if prefix == "" and isinstance(client, Connected) else prefix


def schema_for(client: Any, schema: str | None) -> str | None:
    """Return a database lock's own schema, or the `Connected` default if it has none."""
    return client._options.get("schema") if schema is None and isinstance(client, Connected) else schema


def inherit_defaults(
    client: Any, names: Container[str], options: Mapping[str, Any]
) -> tuple[Any, Mapping[str, Any]]:
    """Return the server and the options for a call that takes over these defaults of a `Connected`."""
    if not isinstance(client, Connected):
        return client, options
    defaults = {name: value for name, value in client._options.items() if name in names}
    return without_defaults(client), {**defaults, **options}


def without_defaults(client: Connected, retain: Container[str] = ()) -> Connected:
    """Copy a `Connected`, dropping all defaults except prefix, schema and those in ``retain``. Used for
    objects whose other options are already resolved.
    """
    options = {
        name: value for name, value in client._options.items() if name in _INHERITED_OPTIONS or name in retain
    }
    return Connected(client._nodes, options)


def check_ignored_defaults(client: Connected, kind: type, given: Mapping[str, Any]) -> None:
    """Report each `Connected` default that is ignored because the factory was only passed as a server.

    Args:
        client: the factory that was passed as the server.
        kind: the class of the new object.
        given: the object's own arguments, which may include defaults.

    Raises:
        TypeError: the default can change a result. Any other gets a warning.
    """
    options = options_of(kind)
    for name, wanted in client._options.items():
        if name in _INHERITED_OPTIONS or name not in options:
            continue
        if name == "blocking_timeout" and not given.get("blocking", True):
            continue
        if name == "renew" and wanted and given.get("timeout") is None:  # such a lease is renewed anyway
            continue
        default = options[name]
        if wanted == default or given.get(name, default) != default:
            continue
        message = (
            f"the {name}= of connect() has no effect when the factory is passed as the server argument: call"
            " the factory's method instead, or pass the same value to the object, or use a factory without"
            f" {name}="
        )
        if name not in _TUNING_OPTIONS:
            raise TypeError(message)
        warn_once(message)
    check_unsupported_defaults(client, kind)


def check_unsupported_defaults(client: Connected, kind: type) -> None:
    """Raise TypeError for a safety-related default that the class does not support (see ``_lacks_options``).

    ``restart_grace`` only gets a warning. It waits for leases to end, and these classes have none.
    """
    for name in getattr(kind, "_lacks_options", ()):
        if not client._options.get(name):
            continue
        message = (
            f"the {name}= of connect() has no effect on a {library_class(kind).__name__}, which lacks this"
            f" protection: if that is acceptable, create it from a factory without {name}="
        )
        if name != "restart_grace":
            raise TypeError(message)
        warn_once(message)
