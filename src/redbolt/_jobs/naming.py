"""Names of locks that are made from the arguments of a call."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from string import Formatter
from typing import Any, TypeAlias

from redbolt._jobs.unstable_names import has_address, is_unordered, warn_of_order

__all__ = ["LockName", "call_signature", "name_maker"]

LockName: TypeAlias = str | bytes | Callable[..., str | bytes]
"""A name, which may contain the function's parameters in braces; or a function that gets the arguments of the
call.
"""
_Maker: TypeAlias = Callable[[tuple[Any, ...], Mapping[str, Any]], str | bytes]
_FORMATTER = Formatter()
_PLAIN = frozenset((str, int))  # their text needs no check


def call_signature(function: Callable[..., Any]) -> inspect.Signature:
    """The parameters that a caller passes.

    Django's ``method_decorator`` makes a `partial` of a bound method that claims to wrap the unbound one.
    `inspect.signature` believes that, and would shift each argument by one.
    """
    inner = inspect.unwrap(function, stop=lambda one: isinstance(one, partial) or inspect.ismethod(one))
    if isinstance(inner, partial):
        function = partial(inner.func, *inner.args, **inner.keywords)
    elif inspect.ismethod(inner):
        function = inner
    if sys.version_info >= (3, 14):  # annotations are lazy, and may name what is not defined yet
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.STRING)
    return inspect.signature(function)


def name_maker(name: LockName, function: Callable[..., Any]) -> _Maker:
    """Return a function that builds the name from the arguments of a call.

    Raises:
        ValueError: the name has braces that do not name a parameter of the function.
    """
    if callable(name):
        return partial(_from_function, name)
    if isinstance(name, bytes):
        return lambda args, kwargs: name
    signature = call_signature(function)
    fields = [field for field, _ in _fields(name)]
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
    return _from_template(name, signature)


def _from_function(
    name: Callable[..., str | bytes], args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> str | bytes:
    named = name(*args, **kwargs)
    text = named.decode(errors="replace") if isinstance(named, bytes) else str(named)
    if "0x" in text or "{" in text:
        origin = f"the name function {getattr(name, '__qualname__', type(name).__name__)}"
        for value in (*args, *kwargs.values()):
            if type(value) in (str, int):
                continue
            if has_address(text, value):
                raise _address_error(origin, text, "an ID")
            if issubclass(type(value), (dict, set, frozenset)) and str(value) in text:
                warn_of_order(origin)
    return named


def _from_template(name: str, signature: inspect.Signature) -> _Maker:
    every = signature.parameters.values()
    positional = [one.name for one in every if one.kind <= one.POSITIONAL_OR_KEYWORD]
    defaults = {one.name: one.default for one in every if one.default is not one.empty}
    # A keyword with the name of a positional-only parameter belongs to **kwargs.
    unnamed = {one.name: one.default for one in every if one.kind is one.POSITIONAL_ONLY}
    keywords = {one.name for one in every if one.kind in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY)}
    more_args = next((one.name for one in every if one.kind is one.VAR_POSITIONAL), None)
    more_kwargs = next((one.name for one in every if one.kind is one.VAR_KEYWORD and one.name in name), None)
    braces = name.count("{{")
    numbered = _numbered(name, positional) if len(positional) == len(every) else None

    @lru_cache
    def check_call(count: int, *given: str) -> None:
        """Binding is slow, and whether it succeeds depends only on the shape of the call."""
        signature.bind(*range(count), **dict.fromkeys(given))

    def make(args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> str:
        if numbered and not kwargs and len(args) == len(positional) and _PLAIN.issuperset(map(type, args)):
            return numbered.format(*args)
        check_call(len(args), *kwargs)
        values = {**defaults, **kwargs, **unnamed}
        values.update(zip(positional, args, strict=False))
        if more_args:
            values[more_args] = args[len(positional) :]
        if more_kwargs:
            values[more_kwargs] = {key: value for key, value in kwargs.items() if key not in keywords}
        text = name.format_map(values)
        if "0x" in text or "([" in text or text.count("{") > braces:  # as addresses and collections print
            _check_fields(name, values)
        return text

    return make


def _numbered(name: str, parameters: list[str]) -> str | None:
    """The template with positions in the place of names; None if a field is more than a bare parameter."""
    parts = []
    for text, field, form, conversion in _FORMATTER.parse(name):
        parts.append(text.replace("{", "{{").replace("}", "}}"))
        if field is not None:
            if form or conversion or field not in parameters:
                return None
            parts.append(f"{{{parameters.index(field)}}}")
    return "".join(parts)


def _check_fields(name: str, values: Mapping[str, Any]) -> None:
    """Refuse a field that prints as a memory address, and warn of one whose order may vary."""
    for field, conversion in _fields(name):
        value = _FORMATTER.get_field(field, (), values)[0]
        if type(value) in (str, int):
            continue
        origin = f"{{{field}}} in {name!r}"
        text = format(_FORMATTER.convert_field(value, conversion))
        if has_address(text, value):
            raise _address_error(origin, text, f"an attribute such as {{{field}.id}}")
        if is_unordered(value):
            warn_of_order(origin)


def _address_error(origin: str, text: str, advice: str) -> ValueError:
    return ValueError(
        f"{origin} puts a memory address into the lock name ({text:.200}), so the lock would exclude nobody:"
        f" use {advice} that is the same in every process, or give the class a __str__"
    )


@lru_cache(1024)
def _fields(text: str) -> tuple[tuple[str, str | None], ...]:
    """The fields with their conversions, also within a format: ``{order:{width}}`` has two."""
    found: list[tuple[str, str | None]] = []
    for _, field, form, conversion in _FORMATTER.parse(text):
        if field is not None:
            found += [(field, conversion), *_fields(form or "")]
    return tuple(found)
