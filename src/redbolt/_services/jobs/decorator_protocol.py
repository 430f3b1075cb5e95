"""The type of a decorator that may skip its function."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Protocol, overload

__all__ = ["SkippingDecorator"]


class SkippingDecorator[Otherwise](Protocol):
    """A decorator whose wrapper returns either the sync or async function's result, or ``otherwise``."""

    @overload
    def __call__[**P, T](
        self, function: Callable[P, Coroutine[Any, Any, T]], /
    ) -> Callable[P, Coroutine[Any, Any, T | Otherwise]]: ...
    @overload
    def __call__[**P, T](self, function: Callable[P, T], /) -> Callable[P, T | Otherwise]: ...
