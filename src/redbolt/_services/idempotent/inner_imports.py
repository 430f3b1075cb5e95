"""Repeats the import statements in a function's body, for a process that has not run the function."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from importlib.util import resolve_name
from typing import Any, NamedTuple

from redbolt._base.interpreter import import_statements

__all__ = ["ImportStatement", "imports_of"]


class ImportStatement(NamedTuple):
    """``from module import names``, or ``import module`` if there are no names."""

    module: str
    names: tuple[str, ...]

    def mentions(self, module: str) -> bool:
        """Return whether the statement names this module."""
        return module == self.module or any(module == f"{self.module}.{name}" for name in self.names)

    def run(self) -> None:
        """Import, but ignore a failure: the statement may be optional, or meant for another platform."""
        with suppress(Exception):
            module = import_module(self.module)
            for name in self.names:
                if not hasattr(module, name):  # the lookup also resolves a lazy export
                    import_module(f"{self.module}.{name}")


def imports_of(function: Callable[..., Any]) -> list[ImportStatement]:
    """Return the import statements of a function and of its inner functions."""
    function = inspect.unwrap(getattr(function, "func", function))
    if not hasattr(function, "__code__"):
        return []
    package = getattr(function.__globals__.get("__spec__"), "parent", None)
    statements = []
    for module, names in import_statements(function.__code__):
        with suppress(ImportError):  # a relative import outside a package
            statements.append(ImportStatement(resolve_name(module, package), names))
    return statements
