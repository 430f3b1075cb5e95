"""Reads the pickles of earlier releases: their module paths, their names and the states of their objects.

Nothing is needed here for a new attribute that the class fills with its own default while it is unpickled, as
the errors, `Admission` and the locks on Redis do. ``tests/upgrade/samples`` has the pickles of each release.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from redis.connection import AbstractConnection, SSLConnection

from redbolt.errors import NodesUnavailable

__all__ = [
    "dialer_state",
    "register_old_names",
    "session_lock_state",
    "stats_state",
    "zookeeper_lock_state",
]

# ---- modules and names ----

_MOVED_MODULES: Final = {
    "redbolt._lock.holder_info": "redbolt._holders.labels",
    "redbolt._redis.client_errors": "redbolt._clients.valkey_errors",
    "redbolt._redis.client_keys": "redbolt._clients.key_names",
    "redbolt._redis.cluster": "redbolt._clients.cluster",
    "redbolt._redis.dialer": "redbolt._clients.dialer",
    "redbolt._redis.glide": "redbolt._clients.glide",
    "redbolt._redis.sentinel": "redbolt._clients.sentinel",
    "redbolt._redis.tls_settings": "redbolt._clients.tls_settings",
}
"""Each module path that pickles contain and that no longer exists, with the module that now has its names."""

_REMOVED_NAMES: Final = (
    ("redbolt.errors", "_ServerFull", NodesUnavailable),  # 0.3.0 to 0.12.1
    ("redbolt._clients.valkey_errors", "_speaking", lambda kind: kind),  # in locks on valkey-py clients
    ("redbolt._clients.verify_flags", "FlagsConnection", SSLConnection),  # with redis-py before 7
)
"""A module that ``import redbolt`` loads anyway, a name that pickles expect in it, and what replaces it."""


class _MovedModuleImporter:
    """Creates a moved module, and any former package above it, only when a pickle imports it."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        is_package = any(moved.startswith(f"{name}.") for moved in _MOVED_MODULES)
        if is_package or name in _MOVED_MODULES:
            return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create a plain module."""

    def exec_module(self, module: ModuleType) -> None:
        if successor := _MOVED_MODULES.get(module.__name__):
            names = vars(import_module(successor)).copy()
            vars(module).update({name: value for name, value in names.items() if not name.startswith("__")})


def register_old_names() -> None:
    """Let `pickle` find the modules and names of earlier releases."""
    sys.meta_path.append(_MovedModuleImporter())  # last, so that it sees only imports that would fail
    for module, name, replacement in _REMOVED_NAMES:
        setattr(import_module(module), name, replacement)


# ---- states: each function also accepts the current state of its class ----

_RENAMED_SESSION_ATTRIBUTES: Final = {"_key": "_server_key", "_settings": "_session_settings"}
_COPIES_KEY: Final = "_added_former_names"
"""Lists the attributes that a release has stored under their former names too, for still older readers."""


def session_lock_state(state: dict[str, Any]) -> dict[str, Any]:
    """Upgrade the attributes of a lock on a database or on ZooKeeper."""
    defaults = {"_thread_local": True, "_max_hold": None, "_on_lost": None}
    if state.keys().isdisjoint(_RENAMED_SESSION_ATTRIBUTES.values()):
        return defaults | {_RENAMED_SESSION_ATTRIBUTES.get(name, name): state[name] for name in state}

    copies = {_COPIES_KEY, *state.get(_COPIES_KEY, ())}
    return defaults | {name: value for name, value in state.items() if name not in copies}


def zookeeper_lock_state(state: dict[str, Any]) -> dict[str, Any]:
    """Upgrade the attributes of a lock on ZooKeeper."""
    if "_server_key" not in state and not isinstance(state.get("_key"), bytes):
        # The oldest pickles do not store the lock's key, so derive it from the path. Any `_key` or
        # `_settings` attribute in such a pickle belongs to a user's subclass.
        state = {"_server_key": unquote_to_bytes(state["_folder"].rpartition("/")[2]), **state}
    return {"_session_settings": (), "_keeps_folder": False} | session_lock_state(state)


def stats_state(state: dict[str, Any]) -> dict[str, Any]:
    """Upgrade the attributes of `monitoring.Stats`."""
    return {"calls": {}} | state


def dialer_state(state: list[Any]) -> list[Any]:
    """Upgrade the fields of a `Dialer`. Older redis-py passed options that are now deprecated."""
    connection_class, arguments, *others = state
    current = {name: value for name, value in arguments if name not in ("lib_name", "lib_version")}
    if len(current) == len(arguments) or not issubclass(connection_class, AbstractConnection):
        return state
    current["driver_info"] = None  # like lib_name=None, this turns off CLIENT SETINFO
    return [connection_class, tuple(current.items()), *others]
