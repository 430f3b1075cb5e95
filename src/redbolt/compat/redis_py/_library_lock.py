"""Turns a compat lock into the library's own lock, if no engine can replace its client."""

from __future__ import annotations

from functools import cache
from inspect import signature
from typing import TYPE_CHECKING, Any

from redbolt._redis.clients.client_types import unwrap_client
from redbolt._redis.engine import EngineChoice
from redbolt.compat.redis_py._library import REDIS, Library, library_for, library_lock_class
from redbolt.compat.redis_py._methods import Replacements, original_of

if TYPE_CHECKING:
    from redbolt.compat.redis_py._common import CompatLockBase

__all__ = ["convert_to_library_lock", "init_as_library_lock"]

_NOT_COPIED = ("__init__", "__dict__", "__weakref__", "__module__", "__doc__", "__annotations__")


def convert_to_library_lock(lock: CompatLockBase[Any], client: object, reason: str) -> None:
    """Replace the methods of a compat lock with those of the library's lock. Overrides of a subclass stay.

    Raises:
        TypeError: ``client`` is not a client, or is an asyncio client for a sync lock or vice versa.
    """
    library = library_for(client, lock._for_asyncio) or library_for(unwrap_client(client), lock._for_asyncio)
    if library is None and (library_for(client, not lock._for_asyncio) or not _may_be_a_client(client)):
        wanted = "redis.asyncio.Redis" if lock._for_asyncio else "redis.Redis"
        raise TypeError(f"this lock needs a {wanted}, not {type(client).__name__}")

    # `__new__` cannot choose the class: a subclass may create its client in its own `__init__`. Nor can we
    # delegate to a second lock: the library's methods must call the subclass's overrides, and see attributes
    # such as `timeout` and `local` that programs assign later.
    is_mock = type(client).__module__ == "unittest.mock"
    lock.__class__ = _subclass_with_library_methods(library, is_mock, type(lock), lock._redbolt_class())  # type: ignore[arg-type]
    lock.engine_choice = EngineChoice((library or REDIS).name, reason)


def _may_be_a_client(obj: object) -> bool:
    """Return whether an object may be a mock, a stub, or a proxy that has no client yet."""
    return hasattr(type(obj), "__getattr__") or hasattr(obj, "set") or hasattr(obj, "register_script")


def init_as_library_lock(lock: CompatLockBase[Any], client: object, **settings: Any) -> None:
    """Run the library's constructor, after `convert_to_library_lock`."""
    lock_class = lock._library_lock_class
    if "raise_on_release_error" not in _parameters_of(lock_class):
        lock.raise_on_release_error = settings.pop("raise_on_release_error")
    lock_class.__init__(lock, client, **settings)


@cache
def _parameters_of(lock_class: type) -> frozenset[str]:
    return frozenset(signature(lock_class).parameters)


@cache
def _subclass_with_library_methods(
    library: Library | None,
    is_mock: bool,
    cls: type[CompatLockBase[Any]],
    compat_class: type[CompatLockBase[Any]],
) -> type:
    """Return a subclass of ``cls`` in which the methods of the library's lock replace those of
    ``compat_class``.

    Mocks and stubs (whose ``library`` is None) get separate classes. The library's lock caches the scripts of
    its first client on the class, and a mock's script would not release a real client's lock.
    """
    if hasattr(cls, "_library_lock_class"):
        return cls
    library = library or REDIS
    lock_class = library_lock_class(library, compat_class._for_asyncio)
    namespace = {
        name: original_of(value) for name, value in vars(lock_class).items() if name not in _NOT_COPIED
    }
    namespace |= Replacements(library, compat_class._for_asyncio, may_send=False).build(namespace)
    namespace["_library_acquire"] = namespace["acquire"]
    # Reset the scripts, so that each class registers its own. After 6.2, valkey-py marks an unregistered
    # script with a placeholder object instead of None.
    scripts = dict.fromkeys(("lua_release", "lua_extend", "lua_reacquire"), namespace.get("_Lock__undefined"))
    metadata = {"__module__": cls.__module__, "__qualname__": cls.__qualname__, "__doc__": cls.__doc__}
    fallback_class = type(
        compat_class.__name__,
        (compat_class,),
        {**namespace, **scripts, **metadata, "_library_lock_class": lock_class},
    )
    for name in list(scripts):  # keep a subclass's custom scripts, but reset those a client registered
        script = getattr(cls, name)
        text = getattr(cls, f"{name.upper()}_SCRIPT")
        if script is not None and getattr(script, "script", None) != text:
            del scripts[name]
    return (
        fallback_class
        if cls is compat_class
        else type(cls.__name__, (cls, fallback_class), {**scripts, **metadata})
    )
