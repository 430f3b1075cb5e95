"""Makes redbolt's errors also errors of valkey-py.

redbolt's errors are derived from redis-py's. If a lock is given a valkey-py client, its errors are also
derived from valkey-py's, so existing ``except`` clauses catch them. The code that raises an error does not
handle this: the lock gets a derived class, whose methods convert the errors.
"""

from __future__ import annotations

import copyreg
import functools
import inspect
import sys
from abc import ABCMeta
from collections.abc import Callable, Iterable
from typing import Any

from redbolt.errors import LockError, LockNotOwned, NodesUnavailable
from redbolt.node import Node

__all__ = ["also_of_valkey", "speak_as_clients"]

# Methods that are wrapped besides the public ones: those of `with` blocks, and those that other modules call.
_METHODS = ("__enter__", "__exit__", "__aenter__", "__aexit__", "_hand_over", "_lost_meanwhile")


def speak_as_clients(lock: Any, nodes: Iterable[Node]) -> None:
    """Make a lock raise errors that are also valkey-py's, if one of its clients is of valkey-py.

    Args:
        lock: an object whose public methods raise redbolt's errors. Its constructor calls this function.
        nodes: the nodes that were created from its clients.
    """
    if any(node.library == "valkey" for node in nodes) and not isinstance(type(lock), _SpeaksValkey):
        object.__setattr__(lock, "__class__", _speaking(type(lock)))


def also_of_valkey(error: Any) -> Any:
    """Make an error of redbolt also one of valkey-py, and return it. Other errors are returned unchanged."""
    exceptions = sys.modules.get("valkey.exceptions")  # not loaded in a process that only unpickles the error
    if exceptions is not None and isinstance(error, LockError) and not hasattr(type(error), "_ours"):
        error.__class__ = _combined(type(error), exceptions)
    return error


# ---- errors ----


_errors: dict[type, Any] = {}


def _combined(kind: type[LockError], exceptions: Any) -> Any:
    if kind in _errors:
        return _errors[kind]
    bases = [exceptions.LockNotOwnedError if issubclass(kind, LockNotOwned) else exceptions.LockError]
    if issubclass(kind, NodesUnavailable):
        bases.append(exceptions.ConnectionError)
    names = {
        "__doc__": kind.__doc__, "__module__": kind.__module__, "__qualname__": kind.__qualname__,
        "__reduce__": _reduce, "_ours": kind,
    }  # fmt: skip
    _errors[kind] = type(kind.__name__, (kind, *bases), names)
    return _errors[kind]


def _reduce(error: Any) -> tuple[object, ...]:
    return _rebuild, (error._ours, error.args), vars(error)


def _rebuild(kind: type[LockError], args: tuple[object, ...]) -> LockError:
    error = kind.__new__(kind)
    error.args = args
    also_of_valkey(error)
    return error


# ---- locks ----


class _SpeaksValkey(ABCMeta):
    """The metaclass of the derived lock classes."""


_locks: dict[type, Any] = {}


def _speaking(kind: type) -> Any:
    if kind in _locks:
        return _locks[kind]
    names = [name for name in dir(kind) if not name.startswith("_") or name in _METHODS]
    methods = {name: inspect.getattr_static(kind, name) for name in names}
    wrapped = {
        name: _wrapped(kind, name, method) for name, method in methods.items() if inspect.isfunction(method)
    }
    places = {"__doc__": kind.__doc__, "__module__": kind.__module__, "__qualname__": kind.__qualname__}
    _locks[kind] = _SpeaksValkey(kind.__name__, (kind,), {**wrapped, **places, "__slots__": ()})
    return _locks[kind]


def _reduce_class(kind: Any) -> tuple[Any, tuple[Any, ...]]:
    return _speaking, (kind.__base__,)


copyreg.pickle(_SpeaksValkey, _reduce_class)


def _wrapped(kind: type, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def speak(self: object, *args: Any, **kwargs: Any) -> Any:
        try:
            result = getattr(kind, name)(self, *args, **kwargs)  # `redbolt.observe` replaces some methods
        except LockError as error:
            also_of_valkey(error)
            raise
        if inspect.iscoroutine(result):
            return _awaited(result)
        return also_of_valkey(result) if isinstance(result, LockError) else result

    return speak


async def _awaited(result: Any) -> Any:
    try:
        return await result
    except LockError as error:
        also_of_valkey(error)
        raise
