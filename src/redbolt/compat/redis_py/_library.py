"""The libraries whose clients the locks accept, redis-py and valkey-py, and their own locks.

valkey-py is a fork of redis-py. Its locks differ in the error classes and in a few later changes of redis-py.
If a client does not connect to a single server, or changes the commands that it sends, a redbolt engine
cannot replace it. Then the library's own lock does the work.
"""

from __future__ import annotations

import sys
from functools import cache
from importlib import import_module
from inspect import signature
from typing import Any, NamedTuple

from redis import exceptions

from redbolt._engine import EngineChoice

__all__ = ["REDIS", "SCRIPTS", "Library", "hand_to_own_lock", "library_for"]


class Library(NamedTuple):
    """The differences between the two libraries."""

    name: str
    exceptions: Any
    """The module with the library's errors."""
    fault: type[Exception]
    """The base class of these errors."""
    release_unlocked: str
    """The error message for a release without an acquire."""
    is_older: bool
    """Whether its locks lack later changes of redis-py: they clear the token before they send the release, an
    extension that leaves no time deletes the key, and errors of the asyncio lock do not name it."""
    scripts: str
    """The module of its classes for scripts."""


_own_locks: dict[str, Any] = {path: import_module(path).Lock for path in ("redis.lock", "redis.asyncio.lock")}
"""The libraries' own lock classes, kept here because a program may replace them with redbolt's."""

_FREE = "Cannot release a lock that's not owned or is already unlocked."
SCRIPTS = "redis.commands.core", "valkey.commands.core"
REDIS = Library("redis", exceptions, exceptions.RedisError, _FREE, False, SCRIPTS[0])


@cache
def _valkey() -> Library:
    theirs = sys.modules["valkey.exceptions"]
    return Library("valkey", theirs, theirs.ValkeyError, "Cannot release an unlocked lock", True, SCRIPTS[1])


def library_for(client: object, for_asyncio: bool) -> Library | None:
    """The library of a client, which may be for one server, a cluster or a pipeline. None if the object is
    not a client for this kind of lock.
    """
    kinds = dict.fromkeys((type(client), client.__class__))  # a mock may report another class
    for kind in kinds:
        for base in kind.__mro__:
            name = base.__module__.partition(".")[0]
            if name in ("redis", "valkey") and hasattr(base, "register_script"):
                if (".asyncio." in f"{base.__module__}.") != for_asyncio:
                    return None
                return REDIS if name == "redis" else _valkey()
    return None


def hand_to_own_lock(lock: Any, library: Library, ours: type, client: object, **settings: Any) -> None:
    """Replace the methods of a redbolt lock with those of the library's own lock, and initialize it.

    Args:
        lock: an instance of ``ours`` or of a subclass. Methods that the subclass overrides are kept.
        library: the library of the client.
        ours: `Lock` or `AsyncLock`.
        client, settings: the arguments of the constructor.
    """
    path = f"{library.name}.asyncio.lock" if ours.__name__ == "AsyncLock" else f"{library.name}.lock"
    theirs = _own_locks.get(path) or _own_locks.setdefault(path, import_module(path).Lock)
    # `__new__` cannot choose the class: a subclass may create its client in its own `__init__`. Nor can we
    # delegate to a second lock: the library's methods must call the subclass's overrides, and see attributes
    # such as `timeout` and `local` that programs assign later.
    lock.__class__ = _with_methods_of(theirs, type(lock), ours)
    lock.engine_choice = EngineChoice(
        library.name, f"its own lock does what the {type(client).__name__} needs"
    )
    known = signature(theirs.__init__).parameters
    lock.raise_on_release_error = settings["raise_on_release_error"]
    theirs.__init__(lock, client, **{name: value for name, value in settings.items() if name in known})


_classes: dict[tuple[type, type], type] = {}


def _with_methods_of(theirs: type, kind: Any, ours: Any) -> type:
    """A subclass of ``kind`` in which the methods of ``theirs`` replace those of ``ours``."""
    if (theirs, kind) in _classes:
        return _classes[theirs, kind]
    left_out = ("__init__", "__dict__", "__weakref__", "__module__", "__doc__", "__annotations__")
    names = {name: value for name, value in vars(theirs).items() if name not in left_out}
    scripts = dict.fromkeys(("lua_release", "lua_extend", "lua_reacquire"))  # each class registers its own
    place = {"__module__": kind.__module__, "__qualname__": kind.__qualname__, "__doc__": kind.__doc__}
    own = type(ours.__name__, (ours,), {**names, **scripts, **place})
    for name in list(scripts):  # a subclass keeps what it has put there, but not what a client has registered
        script = getattr(kind, name)
        text = getattr(kind, f"{name.upper()}_SCRIPT")
        if script is not None and getattr(script, "script", None) != text:
            del scripts[name]
    _classes[theirs, kind] = own if kind is ours else type(kind.__name__, (kind, own), {**scripts, **place})
    return _classes[theirs, kind]
