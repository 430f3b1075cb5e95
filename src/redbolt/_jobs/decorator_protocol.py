"""The type of a decorator that may skip its function."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec, Protocol, TypeVar, overload

__all__ = ["SkippingDecorator"]

P = ParamSpec("P")
T = TypeVar("T")
Otherwise_co = TypeVar("Otherwise_co", covariant=True)


class SkippingDecorator(Protocol[Otherwise_co]):
    """A decorator whose wrapper returns either the sync or async function's result, or ``otherwise``."""

    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, T]], /
    ) -> Callable[P, Coroutine[Any, Any, T | Otherwise_co]]: ...
    @overload
    def __call__(self, function: Callable[P, T], /) -> Callable[P, T | Otherwise_co]: ...
