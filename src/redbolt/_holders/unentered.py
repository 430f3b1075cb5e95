"""Warns of a context manager that is freed without having been entered, and so has done nothing."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import Final

from redbolt._base.log import warn_once

__all__ = ["NO_WARNING", "WarnsIfUnentered", "unentered_warning"]

NO_WARNING: Final[Callable[[], object]] = tuple
"""A built-in function that does nothing."""


def unentered_warning(method: str, consequence: str, statement: str) -> Callable[[], object]:
    """A function that logs once that the result of a method was not used in a ``with`` statement."""
    return partial(
        warn_once, f"the result of {method}() was never entered, so {consequence}: write '{statement}:'"
    )


class WarnsIfUnentered:
    """A context manager that calls ``_when_freed`` as its finalizer. A subclass sets that to an
    `unentered_warning`, and to `NO_WARNING` when it is entered.
    """

    _when_freed: Callable[[], object] = NO_WARNING

    # A method would cost each block a Python call, and swallow a KeyboardInterrupt that arrives during it.
    __del__ = property(attrgetter("_when_freed"))
