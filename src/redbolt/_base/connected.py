"""Lets constructors accept the factory returned by `connect` in place of a server."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any, Final

from redbolt._base.log import warn_once
from redbolt._base.signatures import library_class, options_of

__all__ = [
    "Connected",
    "one_server",
    "prefix_for",
    "schema_for",
    "warn_of_ignored_defaults",
    "warn_of_unsupported_defaults",
    "without_defaults",
]

# The only options inherited from a `Connected` passed as the server.
_INHERITED_OPTIONS: Final = "prefix", "schema"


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


def without_defaults(client: Connected, retain: Container[str] = ()) -> Connected:
    """Copy a `Connected`, dropping all defaults except prefix, schema and those in ``retain``. Used for
    objects whose other options are already resolved.
    """
    options = {
        name: value for name, value in client._options.items() if name in _INHERITED_OPTIONS or name in retain
    }
    return Connected(client._nodes, options)


def warn_of_ignored_defaults(client: Connected, kind: type, given: Mapping[str, Any]) -> None:
    """Warn about each `Connected` default that is ignored because the factory was only passed as a server.

    Args:
        client: the factory that was passed as the server.
        kind: the class of the new object.
        given: the object's own arguments, which may include defaults.
    """
    options = options_of(kind)
    for name, wanted in client._options.items():
        if name in _INHERITED_OPTIONS or name not in options:
            continue
        if name == "blocking_timeout" and not given.get("blocking", True):
            continue
        default = options[name]
        if wanted != default and given.get(name, default) == default:
            warn_once(
                f"the {name}= of connect() has no effect when the factory is passed as the server argument:"
                f" pass the same value to the object, or use a factory without {name}="
            )
    warn_of_unsupported_defaults(client, kind)


def warn_of_unsupported_defaults(client: Connected, kind: type) -> None:
    """Warn about each safety-related default that the class does not support (see ``_lacks_options``)."""
    for name in getattr(kind, "_lacks_options", ()):
        if client._options.get(name):
            warn_once(
                f"the {name}= of connect() has no effect on a {library_class(kind).__name__}, which lacks"
                f" this protection: if that is acceptable, create it from a factory without {name}="
            )
