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
    "current_module",
    "dialer_state",
    "register_old_names",
    "session_lock_state",
    "stats_state",
    "zookeeper_lock_state",
]

# ---- modules and names ----

_MOVED_MODULES: Final = {
    "redbolt._admin.held": "redbolt._tools.admin.held",
    "redbolt._clients.cluster": "redbolt._redis.clients.cluster",
    "redbolt._clients.dialer": "redbolt._redis.clients.dialer",
    "redbolt._clients.fakes": "redbolt._redis.clients.fakes",
    "redbolt._clients.glide": "redbolt._redis.clients.glide",
    "redbolt._clients.key_names": "redbolt._redis.clients.key_names",
    "redbolt._clients.pinned": "redbolt._redis.clients.pinned",
    "redbolt._clients.providers": "redbolt._redis.clients.providers",
    "redbolt._clients.sentinel": "redbolt._redis.clients.sentinel",
    "redbolt._clients.tls_settings": "redbolt._redis.clients.tls_settings",
    "redbolt._clients.valkey_errors": "redbolt._redis.clients.valkey_errors",
    "redbolt._clients.verify_flags": "redbolt._redis.clients.verify_flags",
    "redbolt._engine.choice": "redbolt._redis.engine.choice",
    "redbolt._engine.drivers": "redbolt._redis.engine.drivers",
    "redbolt._engine.event_loop": "redbolt._redis.engine.event_loop",
    "redbolt._engine.registry": "redbolt._redis.engine.registry",
    "redbolt._holders.labels": "redbolt._locks.holders.labels",
    "redbolt._holders.tasks": "redbolt._locks.redis.lease.loss_async",
    "redbolt._limiter.rules": "redbolt._services.limiter.rules",
    "redbolt._local.cluster": "redbolt._tools.local.cluster",
    "redbolt._local.isolation": "redbolt._tools.local.isolation",
    "redbolt._local.node": "redbolt._tools.local.node",
    "redbolt._local.nodes": "redbolt._tools.local.nodes",
    "redbolt._local.sentinels": "redbolt._tools.local.sentinels",
    "redbolt._local.server_program": "redbolt._tools.local.server_program",
    "redbolt._lock.attributes": "redbolt._locks.redis.base.attributes",
    "redbolt._lock.holder_info": "redbolt._locks.holders.labels",
    "redbolt._lock.redlock": "redbolt._locks.redis.base.redlock",
    "redbolt._profile.options": "redbolt._locks.redis.profile.options",
    "redbolt._redis.client_errors": "redbolt._redis.clients.valkey_errors",
    "redbolt._redis.client_keys": "redbolt._redis.clients.key_names",
    "redbolt._redis.cluster": "redbolt._redis.clients.cluster",
    "redbolt._redis.command_definition": "redbolt._redis.protocol.command_definition",
    "redbolt._redis.dialer": "redbolt._redis.clients.dialer",
    "redbolt._redis.glide": "redbolt._redis.clients.glide",
    "redbolt._redis.sentinel": "redbolt._redis.clients.sentinel",
    "redbolt._redis.tls_settings": "redbolt._redis.clients.tls_settings",
    "redbolt._sessions.tasks": "redbolt._locks.sessions.tasks",
    "redbolt._sessions.threads": "redbolt._locks.sessions.threads",
    "redbolt._sql.address": "redbolt._locks.sql.address",
    "redbolt._stock.profile": "redbolt._services.stock.profile",
    "redbolt._transaction.keys": "redbolt._locks.redis.transaction.keys",
    "redbolt._transaction.transaction": "redbolt._locks.redis.transaction.transaction",
    "redbolt._waiting.queue": "redbolt._locks.redis.waiting.queue",
    "redbolt._zookeeper.recipe": "redbolt._locks.zookeeper.recipe",
    "redbolt._zookeeper.session": "redbolt._locks.zookeeper.session",
    "redbolt.asyncio.idempotency": "redbolt._services.idempotent.idempotency_async",
    "redbolt.asyncio.latch": "redbolt._locks.redis.types.latch_async",
    "redbolt.asyncio.lock": "redbolt._locks.redis.types.lock_async",
    "redbolt.asyncio.locker": "redbolt._locks.redis.types.locker_async",
    "redbolt.asyncio.multi": "redbolt._locks.redis.types.multi_async",
    "redbolt.asyncio.plain_semaphore": "redbolt._locks.redis.types.plain_semaphore_async",
    "redbolt.asyncio.rate_limiter": "redbolt._services.limiter.rate_limiter_async",
    "redbolt.asyncio.read_write": "redbolt._locks.redis.types.read_write_async",
    "redbolt.asyncio.reentrant": "redbolt._locks.redis.types.reentrant_async",
    "redbolt.asyncio.semaphore": "redbolt._locks.redis.types.semaphore_async",
    "redbolt.asyncio.stock": "redbolt._services.stock.stock_async",
    "redbolt.decorator": "redbolt._services.jobs.locked",
    "redbolt.idempotency": "redbolt._services.idempotent.idempotency",
    "redbolt.jobs": "redbolt._services.jobs.once",
    "redbolt.latch": "redbolt._locks.redis.types.latch",
    "redbolt.lock": "redbolt._locks.redis.types.lock",
    "redbolt.locker": "redbolt._locks.redis.types.locker",
    "redbolt.multi": "redbolt._locks.redis.types.multi",
    "redbolt.node": "redbolt._redis.clients.node",
    "redbolt.plain_semaphore": "redbolt._locks.redis.types.plain_semaphore",
    "redbolt.rate_limiter": "redbolt._services.limiter.rate_limiter",
    "redbolt.read_write": "redbolt._locks.redis.types.read_write",
    "redbolt.reentrant": "redbolt._locks.redis.types.reentrant",
    "redbolt.retry": "redbolt._base.retry",
    "redbolt.semaphore": "redbolt._locks.redis.types.semaphore",
    "redbolt.stock": "redbolt._services.stock.stock",
}
"""Each module path that pickles contain and that no longer exists, with the module that now has its names."""

_REMOVED_NAMES: Final = (
    ("redbolt.errors", "_ServerFull", NodesUnavailable),  # 0.3.0 to 0.12.1
    ("redbolt._redis.clients.valkey_errors", "_speaking", lambda kind: kind),  # in locks on valkey-py clients
    ("redbolt._redis.clients.verify_flags", "FlagsConnection", SSLConnection),  # with redis-py before 7
)
"""A module that ``import redbolt`` loads anyway, a name that pickles expect in it, and what replaces it."""


class _OldErrors:
    """Loads an `Errors` that has a last field for ``_ServerFull``."""

    def __new__(cls, *classes: type) -> Any:
        errors_type = import_module("redbolt._redis.clients.valkey_errors").Errors
        return errors_type(*classes[: errors_type._fields.index("RateLimited") + 1])


class _OldLockSpec:
    """Loads the `LockSpec` of a stock, which uses only the first five fields and ``errors``."""

    def __new__(cls, *fields: object) -> Any:
        drivers = import_module("redbolt._redis.engine.drivers")
        errors = next(field for field in fields if isinstance(field, drivers.Errors))
        return drivers.LockSpec(*fields[:5], errors=errors)


_CHANGED_TUPLES: Final[dict[str, dict[str, type]]] = {
    "redbolt._clients.valkey_errors": {"Errors": _OldErrors},
    "redbolt._engine.drivers": {"LockSpec": _OldLockSpec},
}
"""By moved module, the named tuples that have lost fields. Pickles contain them if a subclass of `Stock`
returns all its attributes from ``__getstate__``.
"""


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
            vars(module).update(_CHANGED_TUPLES.get(module.__name__, {}))


def current_module(name: str) -> str:
    """Return today's name of a module that stored data names."""
    return _MOVED_MODULES.get(name, name)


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
