"""Repeats the import statements in a function's body, for a process that has not run the function."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from importlib.util import resolve_name
from types import CodeType
from typing import Any, NamedTuple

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
    return list(_imports_in(function.__code__, function.__globals__.get("__package__")))


def _imports_in(code: CodeType, package: str | None) -> Iterator[ImportStatement]:
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for level, names, step in zip(steps, steps[1:], steps[2:], strict=False):
        if step.opname == "IMPORT_NAME":
            with suppress(ImportError):  # a relative import outside a package
                module = resolve_name("." * level.argval + step.argval, package)
                yield ImportStatement(module, names.argval or ())
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _imports_in(constant, package)
