"""Builds a rate limiter's name from the arguments of a decorated function."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from redbolt._services.names.mistyped_fields import warn_of_mistyped_field
from redbolt._services.names.naming import cached, call_signature, name_maker

__all__ = ["NameBuilder", "name_builder"]

type NameBuilder = Callable[[tuple[Any, ...], Mapping[str, Any]], str | bytes]
"""Builds a name from the positional and the keyword arguments of a call."""

_BRACES: Final = r"\{\{|\}\}|\{(?P<root>\w+)(?:[.\[!:](?:[^{}]|\{[^{}]*\})*)?\}|[{}]"
"""Matches an escaped brace, a placeholder such as ``{user.id:>{width}}``, or a single brace."""


def name_builder(name: str | bytes, function: Callable[..., Any]) -> NameBuilder | None:
    """Return a function that fills in the placeholders in ``name`` from a call's arguments. Return None if no
    placeholder refers to a parameter of ``function``.

    Other braces are kept, because they may be a hash tag. If the function takes ``**kwargs``, a placeholder
    is also filled in whenever a call passes a keyword argument with that name.
    """
    warn_of_mistyped_field(name, function)
    if not isinstance(name, str):
        return None
    roots = {match["root"] for match in re.finditer(_BRACES, name)} - {None}
    if not roots:
        return None
    try:
        parameters = call_signature(function).parameters
    except ValueError:  # some built-in functions have no signature
        return None

    declared = roots & parameters.keys()
    takes_any_keyword = any(param.kind is param.VAR_KEYWORD for param in parameters.values())
    optional = sorted(filter(str.isidentifier, roots - declared)) if takes_any_keyword else []
    if not optional:
        return _filling(name, declared, function) if declared else None

    @cached
    def builder_for(*passed: str) -> NameBuilder:
        return _filling(name, {*declared, *passed}, function)

    def make(args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> str | bytes:
        passed = [root for root in optional if root in kwargs]
        if not passed and not declared:
            return name
        fill: NameBuilder = builder_for(*passed)
        return fill(args, kwargs)

    return make


# Keep this name: cloudpickle stores it with a rate-limited function.
def _filling(name: str, roots: Collection[str], function: Callable[..., Any]) -> NameBuilder:
    """Return a `NameBuilder` that fills in only the placeholders for the parameters in ``roots``."""

    def escape(match: re.Match[str]) -> str:
        if match["root"] in roots or match[0] in ("{{", "}}"):
            return match[0]
        return match[0].replace("{", "{{").replace("}", "}}")

    return name_maker(re.sub(_BRACES, escape, name), function)
