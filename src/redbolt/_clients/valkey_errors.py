"""Makes redbolt's errors also errors of valkey-py.

redbolt's errors are derived from redis-py's. If a lock is given a valkey-py client, its errors are also
derived from valkey-py's, so existing ``except`` clauses catch them. The algorithms raise plain errors, and
the methods of the API pass them through the function that `client_error_for` has chosen.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from typing import Any, TypeAlias

from redbolt.errors import LockError, LockNotOwned, NodesUnavailable
from redbolt.node import Node

__all__ = ["ClientError", "also_of_valkey", "client_error_for", "unchanged"]

ClientError: TypeAlias = Callable[[Any], Any]
"""Gives an error the classes of a client's library, in place, and returns it."""


def client_error_for(nodes: Iterable[Node]) -> ClientError:
    """What converts the errors of a lock on these nodes."""
    return also_of_valkey if any(node.library == "valkey" for node in nodes) else unchanged


def unchanged(error: Any) -> Any:
    """For URLs and redis-py's clients."""
    return error


def also_of_valkey(error: Any) -> Any:
    """Make an error of redbolt also one of valkey-py, and return it. Other errors are returned unchanged."""
    exceptions = sys.modules.get("valkey.exceptions")  # not loaded in a process that only unpickles the error
    if exceptions is not None and isinstance(error, LockError) and not hasattr(type(error), "_ours"):
        # The code that raises an error is shared by locks on any client, and valkey-py is optional, so its
        # classes cannot be fixed bases. `except` ignores virtual subclasses, and raising a copy would chain
        # it to the original. So the error's class is narrowed to a subclass.
        error.__class__ = _combined(type(error), exceptions)
    return error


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


def _speaking(kind: type) -> type:
    """Pickles of earlier versions name the class of a lock on a valkey-py client by this call."""
    return kind
