"""Chooses the engine for a lock, native (Cython) or pure Python, and records the reason."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any, NamedTuple

from redbolt._base import process
from redbolt._base.interrupts import is_interrupt
from redbolt._redis.clients.node import Node

__all__ = ["EngineChoice", "choose", "engine", "load"]


class EngineChoice(NamedTuple):
    """Which engine is used, and why."""

    name: str
    reason: str

    def __str__(self) -> str:
        return f"{self.name} ({self.reason})"


_ENGINE_MODULES = {"native": "redbolt._core", "pure": "redbolt._redis.pure"}
_NOT_COMPILED_ERROR = (
    "it was not compiled. It needs CPython with the GIL, on Linux or macOS. Install a C compiler and Python's"
    " headers, and then reinstall redbolt from source, without the installer's cache"
)
_STALE_BUILD_ERROR = (
    "The extension seems to be compiled for another version of redbolt, so install redbolt again"
)
_loaded: set[Any] = set()  # engine modules that are completely loaded


def choose(kind: str | None = None, nodes: tuple[Node, ...] = ()) -> EngineChoice:
    """Return the engine that a lock with ``engine=kind`` would use on these nodes.

    Args:
        kind: ``"native"`` or ``"pure"`` forces that engine. With None, the environment variable
            ``REDBOLT_ENGINE`` decides. If that is unset, the choice depends on the nodes and on what is
            installed.
        nodes: the lock's nodes; by default none, so that no node requires the pure engine.

    Raises:
        ValueError: no engine has that name, or the native one is forced for a node that needs the pure one,
            or where threads are greenlets.
        ImportError: the native engine is forced and cannot be loaded.
    """
    source = "forced by engine="
    pure_reason = _why_process_needs_pure() or next(
        (why for node in nodes if (why := _why_node_needs_pure(node))), None
    )
    if kind is None and (kind := os.environ.get("REDBOLT_ENGINE") or None):
        source = "forced by REDBOLT_ENGINE"
    if kind is not None:
        if kind not in _ENGINE_MODULES:
            raise ValueError(
                f"there is no engine {kind!r}; the engines are {' and '.join(map(repr, _ENGINE_MODULES))}"
            )
        if kind == "native" and pure_reason:
            raise ValueError(
                f"the native engine is {source}, but {pure_reason}; remove that setting, or force the engine"
                " 'pure'"
            )
        try:
            load(kind)
        except ImportError as error:
            raise ImportError(f"the {kind} engine is {source}, but cannot be loaded: {error}") from error
        return EngineChoice(kind, source)
    if pure_reason:
        return EngineChoice("pure", pure_reason)
    try:
        load("native")
    except ImportError as error:
        return EngineChoice("pure", f"the native engine cannot be loaded: {error}")
    return EngineChoice("native", "the default")


def _why_node_needs_pure(node: Node) -> str:
    """Return why a node needs the pure engine, or an empty string if it does not."""
    if node.dialer is None:
        return ""
    if node.dialer.tls is None:
        return node.dialer.why
    try:
        cause = load("native").why_no_tls()
    except ImportError:
        return ""  # the native engine is not installed at all
    return f"the native engine has no TLS: {cause}" if cause else ""


def _why_process_needs_pure() -> str:
    """Return why this process cannot use the native engine right now, or an empty string if it can."""
    library = process.patched_by()
    return library and (
        f"{library} has patched threads, and a greenlet that waits in the native engine blocks all others"
    )


def load(kind: str) -> Any:
    """Import and return an engine's module."""
    module = sys.modules.get(_ENGINE_MODULES[kind])
    if module is None or module not in _loaded:  # another thread may still be importing the module
        if kind == "native" and process.is_subinterpreter():
            # A process can load the extension module only once.
            raise ImportError("it works only in the main interpreter, and this is a sub-interpreter")
        try:
            module = import_module(_ENGINE_MODULES[kind])
        except ImportError as error:
            if not isinstance(error, ModuleNotFoundError) or error.name != _ENGINE_MODULES[kind]:
                raise
            raise ImportError(_NOT_COMPILED_ERROR) from error
        except Exception as error:
            if kind != "native" or is_interrupt(error):
                raise
            raise ImportError(f"{error!r}. {_STALE_BUILD_ERROR}") from error
        if kind == "native" and not hasattr(module, "LeaseFields"):
            raise ImportError(_STALE_BUILD_ERROR)
        _loaded.add(module)
    return module


foreign_lock_hooks: list[Callable[[object], EngineChoice | None]] = []
"""Functions that report which engine another library's lock uses. `redbolt.compat.install` adds them."""


def engine(lock: object = None, kind: str | None = None) -> EngineChoice:
    """Return which engine is used, and why.

    Args:
        lock: the lock to inspect. After `redbolt.compat.install`, this may be a redis-py lock. With the
            default, None, return what a lock on plain nodes would use. A str is treated as ``kind``.
        kind: same as the ``engine=`` argument of a lock.

    Raises:
        ValueError, ImportError: in the same cases as the lock's constructor.
        TypeError: ``lock`` is not a lock.
    """
    if lock is None or isinstance(lock, str):
        return choose(lock or kind)
    choice = getattr(lock, "engine_choice", None)
    for choice_for in foreign_lock_hooks:
        choice = choice or choice_for(lock)
    if not isinstance(choice, EngineChoice):
        cls = type(lock)
        name = f"{cls.__module__}.{cls.__qualname__}".removeprefix("builtins.")
        message = f"expected a redbolt lock, not {name}"
        if not foreign_lock_hooks:
            message += ". To inspect a redis-py lock, call redbolt.compat.install() first"
        raise TypeError(message)
    if choice.name == "native" and (reason := _why_process_needs_pure()):
        return EngineChoice("pure", reason)  # the lock was created before threads were patched
    return choice
