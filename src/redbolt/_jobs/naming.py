"""Names of locks that are made from the arguments of a call."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator, Mapping
from string import Formatter
from typing import Any, TypeAlias

__all__ = ["LockName", "name_maker"]

LockName: TypeAlias = str | bytes | Callable[..., str | bytes]
"""A name, which may contain the function's parameters in braces; or a function that gets the arguments of the
call.
"""


def name_maker(
    name: LockName, function: Callable[..., Any]
) -> Callable[[tuple[Any, ...], Mapping[str, Any]], str | bytes]:
    """Return what makes the name for the arguments of a call.

    Raises:
        ValueError: the name has braces that are no parameter of the function.
    """
    if callable(name):
        return lambda args, kwargs: name(*args, **kwargs)
    if isinstance(name, bytes):
        return lambda args, kwargs: name
    signature = inspect.signature(function)
    fields = list(_fields(name))
    every = [parameter.kind for parameter in signature.parameters.values()]
    for field in fields:
        first = re.split(r"[.\[]", field)[0]
        is_more = first.isidentifier() and inspect.Parameter.VAR_KEYWORD in every
        if first not in signature.parameters and not is_more:
            there = ", ".join(f"{{{parameter}}}" for parameter in signature.parameters) or "no parameters"
            where = getattr(function, "__name__", function)
            raise ValueError(f"the name {name!r} has {{{field}}}, and {where} has {there}")
    if not fields:
        fixed = name.format()
        return lambda args, kwargs: fixed

    def make(args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> str:
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        values = dict(bound.arguments)
        for parameter in signature.parameters.values():
            if parameter.kind is inspect.Parameter.VAR_KEYWORD:
                values = values[parameter.name] | values  # parameters first: a positional-only one may recur
        return name.format_map(values)

    return make


def _fields(text: str) -> Iterator[str]:
    """What stands in braces, also within a format: ``{order:{width}}`` has two fields."""
    for _, field, form, _ in Formatter().parse(text):
        if field is not None:
            yield field
            yield from _fields(form or "")
