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

    # The parts of the warning: the method's name, the consequence, and the statement to write instead.
    _unentered_warning: ClassVar[tuple[str, str, str]]

    def _warn_unentered(self) -> None:
        method, effect, statement = self._unentered_warning
        enter = getattr(type(self), "__aenter__" if statement.startswith("async") else "__enter__")
        # Do not warn if a test has mocked the enter method.
        if getattr(enter, "__globals__", {}).get("__name__", "").startswith("redbolt."):
            warn_once(f"the result of {method}() was never entered, so {effect}: write '{statement}:'")

    _when_freed: Callable[..., object] = _warn_unentered

    # A regular ``__del__`` method would add a Python call to every ``with`` block, and would swallow a
    # KeyboardInterrupt that arrives during that call.
    __del__ = property(attrgetter("_when_freed"))
