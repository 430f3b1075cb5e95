"""Collects the changes to a framework, so that none is made if one of its methods is missing."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from typing import Any

__all__ = ["Patches"]


class Patches:
    """Wrappers and event listeners that `apply` installs.

    Attributes:
        wrapped: the class and the name of each method that gets a wrapper.
    """

    def __init__(self) -> None:
        self.wrapped: list[tuple[type, str]] = []
        self._changes: list[Callable[[], object]] = []

    def wrap(self, cls: type, name: str, wrapper: Callable[..., Any]) -> None:
        """Add a wrapper for a method. It gets the original method as its first argument."""
        original = getattr(cls, name)

        @wraps(original)
        def method(*args: Any, **kwargs: Any) -> Any:
            return wrapper(original, *args, **kwargs)

        self.wrapped.append((cls, name))
        self._changes.append(partial(setattr, cls, name, method))

    def add(self, change: Callable[[], object]) -> None:
        """Add any other change."""
        self._changes.append(change)

    def apply(self) -> None:
        """Make the changes."""
        for change in self._changes:
            change()
