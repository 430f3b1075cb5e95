"""Copies of weak collections. Iterating over one fails if another thread adds to it meanwhile."""

from __future__ import annotations

from typing import Any, TypeVar
from weakref import WeakSet, WeakValueDictionary

__all__ = ["copy_members", "copy_values"]

T = TypeVar("T")


def copy_members(items: WeakSet[T]) -> list[T]:
    """Return the members of a weak set."""
    while True:
        try:
            return list(items)
        except RuntimeError:  # another thread has added one meanwhile
            continue


def copy_values(mapping: WeakValueDictionary[Any, T]) -> list[T]:
    """Return the values of a weak dictionary."""
    return [value for reference in mapping.valuerefs() if (value := reference()) is not None]
