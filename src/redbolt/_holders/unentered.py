"""Warns of a context manager that is freed without having been entered, and so has done nothing."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import ClassVar, Final

from redbolt._base.log import warn_once

__all__ = ["NO_WARNING", "WarnsIfUnentered"]

NO_WARNING: Final[Callable[[], object]] = tuple
"""A built-in function that does nothing."""


class WarnsIfUnentered:
    """A context manager that calls ``_when_freed`` as its finalizer. Entering sets that to `NO_WARNING`."""

    _unentered: ClassVar[tuple[str, str, str]]  # method name, consequence, and the correct statement

    def _warn_unentered(self) -> None:
        method, effect, statement = self._unentered
        enter = getattr(type(self), "__aenter__" if statement.startswith("async") else "__enter__")
        if getattr(enter, "__globals__", {}).get("__name__", "").startswith("redbolt."):  # else it is mocked
            warn_once(f"the result of {method}() was never entered, so {effect}: write '{statement}:'")

    _when_freed: Callable[..., object] = _warn_unentered

    # A method would cost each block a Python call, and swallow a KeyboardInterrupt that arrives during it.
    __del__ = property(attrgetter("_when_freed"))
