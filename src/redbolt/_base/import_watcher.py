"""Calls a function after the program has imported a module, without importing that module for it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec
from itertools import dropwhile
from types import ModuleType
from typing import Any

__all__ = ["ImportWatcher"]


class ImportWatcher:
    """A finder for `sys.meta_path` that calls ``on_import`` before the ``import`` of a module returns.

    ``on_import`` can be called more than once: after a reload, or if another import hook repeats the search.
    """

    def __init__(self, name: str, on_import: Callable[[], None]) -> None:
        self._name = name
        self._on_import = on_import
        self._is_searching = False  # Python calls finders under its global import lock

    def start(self) -> None:
        sys.meta_path.insert(0, self)

    def stop(self) -> None:
        with suppress(ValueError):  # a test tool may have restored an earlier `sys.meta_path`
            sys.meta_path.remove(self)

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != self._name or self._is_searching:  # a later finder may ask all others in turn
            return None
        # Python has asked the finders before this one already, and skips those that lack `find_spec`.
        finders = dropwhile(lambda finder: finder is not self, sys.meta_path.copy())
        later_finders = [finder for finder in finders if finder is not self and hasattr(finder, "find_spec")]
        specs = (finder.find_spec(name, path, target) for finder in later_finders)
        self._is_searching = True
        try:
            spec = next(filter(None, specs), None)
        finally:
            self._is_searching = False
        if spec and spec.loader:  # a namespace package has no loader, and no code
            spec.loader = _NotifyingLoader(spec, self._on_import)  # type: ignore[assignment]
        return spec


class _NotifyingLoader:
    """Stands in for a spec's loader until the module runs."""

    def __init__(self, spec: ModuleSpec, on_import: Callable[[], None]) -> None:
        self._spec = spec
        self._loader: Any = spec.loader
        self._on_import = on_import

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._spec.loader = module.__loader__ = self._loader
        self._loader.exec_module(module)
        self._on_import()
