"""Describes the supported client libraries, redis-py and valkey-py, and finds their lock classes.

valkey-py is a fork of redis-py. Its locks differ in the error classes and in a few later changes of redis-py.
"""

from __future__ import annotations

import sys
from functools import cache, lru_cache
from importlib import import_module
from typing import Any, NamedTuple

from redis import exceptions

from redbolt._base.versions import require_version

__all__ = ["REDIS", "SCRIPT_MODULES", "Library", "imported_valkey", "library_for", "library_lock_class"]


class Library(NamedTuple):
    """Describes one client library, redis-py or valkey-py, where the two differ."""

    name: str
    exceptions: Any
    """The module with the library's errors."""
    base_error: type[Exception]
    """The base class of the library's exceptions."""
    unlocked_message: str
    """The error message for a release without an acquire."""
    has_legacy_behaviour: bool
    """Whether the library's locks predate some redis-py changes. Such locks clear the token before sending
    the release, delete the key if an extension leaves no TTL, and omit the lock name from asyncio errors.
    """
    scripts: str
    """The name of the module that defines the library's script classes."""


_library_lock_classes: dict[str, Any] = {
    path: import_module(path).Lock for path in ("redis.lock", "redis.asyncio.lock")
}
"""The libraries' own lock classes, kept here because a program may replace them with redbolt's."""

_UNLOCKED_MESSAGE = "Cannot release a lock that's not owned or is already unlocked."
SCRIPT_MODULES = "redis.commands.core", "valkey.commands.core"
REDIS = Library("redis", exceptions, exceptions.RedisError, _UNLOCKED_MESSAGE, False, SCRIPT_MODULES[0])


@cache
def _valkey_library() -> Library:
    valkey_exceptions = import_module("valkey.exceptions")
    return Library(
        "valkey",
        valkey_exceptions,
        valkey_exceptions.ValkeyError,
        "Cannot release an unlocked lock",
        True,
        SCRIPT_MODULES[1],
    )


def library_for(client: object, for_asyncio: bool) -> Library | None:
    """Return the library of a standalone client, cluster client or pipeline.

    Return None if the object is not a client, or does not match ``for_asyncio``.
    """
    # Also try `__class__`, which a mock sets to the class that it imitates.
    return _library_of(type(client), for_asyncio) or _library_of(client.__class__, for_asyncio)  # type: ignore[arg-type]


@lru_cache
def _library_of(cls: type, for_asyncio: bool) -> Library | None:
    for base in cls.__mro__:
        name = base.__module__.partition(".")[0]
        if name in ("redis", "valkey") and hasattr(base, "register_script"):
            if (".asyncio." in f"{base.__module__}.") != for_asyncio:
                return None
            require_version(name)
            return REDIS if name == "redis" else _valkey_library()
    return None


def library_lock_class(library: Library, for_asyncio: bool) -> Any:
    """Return the client library's original sync or asyncio lock class."""
    path = f"{library.name}.asyncio.lock" if for_asyncio else f"{library.name}.lock"
    return _library_lock_classes.get(path) or _library_lock_classes.setdefault(path, import_module(path).Lock)


def imported_valkey() -> Library | None:
    """Return valkey-py if the program has imported it. Wait if another thread is still importing it."""
    if "valkey" not in sys.modules:
        return None
    try:
        import_module("valkey")
        return _valkey_library()
    except ImportError:  # something else has that name
        return None
