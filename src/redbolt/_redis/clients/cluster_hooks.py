"""Separates a program's connect hook from that of its cluster client.

A cluster client gives each connection its method ``on_connect`` as the hook. That does the handshake, sets up
reads from replicas, and then calls the program's hook, which may select a database or log in.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from redbolt._redis.clients.patch_detection import Origin, origin_of

__all__ = ["without_library_hook"]

_HOOK_OPTIONS: Final = ("redis_connect_func", "valkey_connect_func")


@dataclass(frozen=True, slots=True)
class _AfterHandshake:
    """A connect hook that does the handshake, and then calls ``hook``.

    It compares by value, so that the locks of clients with the same hook share their connections.
    """

    hook: Callable[[Any], object]

    def __call__(self, connection: Any) -> None:
        connection.on_connect()
        self.hook(connection)


def without_library_hook(client: Any, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a cluster client's connection settings, with a hook only if the program has supplied one.

    Locks never read from replicas, and any hook would rule out the native engine.
    """
    result = dict(settings)
    program_hook = getattr(client, "user_on_connect_func", None)
    for name in _HOOK_OPTIONS:
        if not _is_library_hook(client, settings.get(name)):
            continue
        if program_hook is None:
            del result[name]
        else:
            result[name] = _AfterHandshake(program_hook)
    return result


def _is_library_hook(client: Any, hook: Any) -> bool:
    """Return whether a hook is the client's own method, and neither overridden nor patched."""
    method = hook.func if isinstance(hook, partial) else hook  # redis-py 8.3 binds further arguments
    return getattr(method, "__self__", None) is client and origin_of(method) is Origin.LIBRARY
