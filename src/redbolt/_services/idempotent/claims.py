"""Detects two idempotent functions with one name, of which one would return the other's result."""

from __future__ import annotations

import inspect
import logging
import os
import sys
from functools import lru_cache
from types import FrameType, FunctionType
from typing import Any

from redbolt._services.names.naming import LockName, name_shape

__all__ = ["Claim"]


class _ModuleRun:
    """The execution of a module's code that has defined a function."""

    def __init__(self, function: FunctionType) -> None:
        self._namespace = function.__globals__
        self._spec = self._namespace.get("__spec__")
        self._source = function.__code__.co_filename

    def coexists_with(self, other: _ModuleRun) -> bool:
        """Return whether this run is still in use beside another, rather than replaced or unloaded."""
        if self._namespace.get("__spec__") is not self._spec:  # a reload gives the module a new spec
            return False
        if self._namespace is other._namespace:
            return self._source == other._source  # each cell of a notebook is a source of its own
        module = sys.modules.get(self._namespace.get("__name__", ""))
        return getattr(module, "__dict__", None) is self._namespace


class Claim:
    """One function's use of a name. ``caller`` is the frame that applies the decorator."""

    def __init__(self, name: LockName, function: Any, caller: FrameType) -> None:
        function = inspect.unwrap(getattr(function, "func", function))
        module = getattr(function, "__module__", "")
        qualified_name = getattr(function, "__qualname__", type(function).__name__)
        file = getattr(function, "__globals__", {}).get("__file__")
        self._name = name
        self._label = f"{module}.{qualified_name}"
        # A script that is also imported has each function under two module names, and under two paths
        # if it was started through a symlink.
        self._identity = _real_path(file) if file else module, qualified_name
        self._run = _ModuleRun(function) if _is_top_level(function, caller) else None

    def __getstate__(self) -> dict[str, Any]:
        """Leave the module out when cloudpickle pickles the decorated function."""
        return {**vars(self), "_run": None}

    def register(self, lock: Any) -> None:
        """Claim the name on this lock's server.

        Raises:
            ValueError: this function and another one with the name are at the top level of a module.
        """
        claims = _claims_on(name_shape(self._name), lock._server_key, lock._lock_profile.servers)
        others = [claim for claim in claims.copy().values() if claim._identity != self._identity]
        for other in others:
            if self._conflicts_with(other):
                raise ValueError(
                    f"{self._describe_clash(other)}. If they are meant to share results, pass each a function"
                    " that returns the name"
                )
        if others and self._identity not in claims:
            logging.getLogger("redbolt").warning(self._describe_clash(others[0]))
        claims[self._identity] = self

    def _conflicts_with(self, other: Claim) -> bool:
        if callable(self._name):  # it may tell the functions apart by their arguments
            return False
        if self._run is None or other._run is None:
            return False
        return other._run.coexists_with(self._run) and self._run.coexists_with(other._run)

    def _describe_clash(self, other: Claim) -> str:
        return (
            f"{other._label} and {self._label} are idempotent under the same name {self._name!r}, so one"
            " function returns the other's result instead of running: give each function its own name"
        )


@lru_cache(1024)
def _claims_on(*shape: object) -> dict[tuple[str, str], Claim]:
    """Return the cached claims on a name template, by function. Callers add to them."""
    return {}


@lru_cache(1024)
def _real_path(file: str) -> str:
    """Resolve a path only once, because Django's ``method_decorator`` decorates again for each call."""
    return os.path.realpath(file)


def _is_top_level(function: object, caller: FrameType) -> bool:
    """Return whether a module's top level defines and decorates the function, not a test or a factory."""
    if not isinstance(function, FunctionType) or not function.__qualname__.isidentifier():
        return False
    if caller.f_code.co_name == "<module>":
        return True
    # Another decorator applies ours. If it does so at the `def`, the module does not have the function yet.
    return function.__name__ not in function.__globals__
