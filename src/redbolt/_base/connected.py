"""The result of `connect`, as the constructors see it when it is given in place of a server."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any, Final

from redbolt._base.log import warn_once
from redbolt._base.signatures import library_class, options_of

__all__ = [
    "Connected", "one_server", "prefix_for", "schema_for", "warn_of_lacking", "warn_of_unused",
    "without_defaults",
]  # fmt: skip

_OF_KEYS: Final = "prefix", "schema"  # these reach an object that is given a `Connected` as its server


class Connected:
    """Servers, and the default options of the locks on them."""

    __slots__ = ("_nodes", "_options")

    def __init__(self, nodes: tuple[Any, ...], options: Mapping[str, Any]) -> None:
        self._nodes = nodes
        self._options = options


def one_server(client: Any) -> Any:
    """The server of a `Connected`; any other client as it is."""
    if not isinstance(client, Connected):
        return client
    if len(client._nodes) > 1:
        raise ValueError(
            "this lock is on one server, and there are several: use red_lock, or connect to one server"
        )
    return client._nodes[0]


def prefix_for(client: Any, prefix: Any) -> Any:
    """The prefix of a lock: its own, else that of a `Connected`."""
    return client._options.get("prefix", "") if prefix == "" and isinstance(client, Connected) else prefix


def schema_for(client: Any, schema: str | None) -> str | None:
    """The schema of a lock on a database: its own, else that of a `Connected`."""
    return client._options.get("schema") if schema is None and isinstance(client, Connected) else schema


def without_defaults(client: Connected, kept: Container[str] = ()) -> Connected:
    """The same servers and keys, for an object whose options are settled, except for the ``kept`` ones."""
    options = {name: value for name, value in client._options.items() if name in _OF_KEYS or name in kept}
    return Connected(client._nodes, options)


def warn_of_unused(client: Connected, kind: type, given: Mapping[str, Any]) -> None:
    """Warn of each default of a `Connected` that an object lacks because the factory is only its server.

    Args:
        client: its server.
        kind: its class.
        given: its own arguments, which may include defaults.
    """
    options = options_of(kind)
    for name, wanted in client._options.items():
        if name in _OF_KEYS or name not in options:
            continue
        if name == "blocking_timeout" and not given.get("blocking", True):
            continue
        default = options[name]
        if wanted != default and given.get(name, default) == default:
            warn_once(
                f"the {name}= of connect() has no effect on an object that gets the factory as its server:"
                f" pass the same value to the object, or use a factory without {name}="
            )
    warn_of_lacking(client, kind)


def warn_of_lacking(client: Connected, kind: type) -> None:
    """Warn of each default that affects safety, and that a class lists in ``_lacks_options``."""
    for name in getattr(kind, "_lacks_options", ()):
        if client._options.get(name):
            warn_once(
                f"the {name}= of connect() has no effect on a {library_class(kind).__name__}, which lacks"
                f" this protection: if that is acceptable, create it from a factory without {name}="
            )
