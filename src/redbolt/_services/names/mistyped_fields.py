"""Detects a placeholder in another syntax in a name template, which would never be filled in."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from inspect import Parameter
from typing import Any, Final

from redbolt._services.names.naming import LockName, call_signature

__all__ = ["refuse_mistyped_field", "warn_of_missing_field", "warn_of_mistyped_field"]

_FIELD_OR_ESCAPE: Final = r"\{\{|\{(?P<root>\w+)[^{}]*\}"
# What opens a placeholder in other template languages, or with a Chinese or Japanese input method. Braces at
# the start of a name are usually a hash tag.
_OPENER: Final = r"\uff5b|%\(|(?<!\w)[#$\uff03\uff04]|(?<=.)[{<\uff1c\u300a\u3010]"
_WORD: Final = rf"(?P<opener>{_OPENER})? ?(?P<word>\w+)(?P<attributes>(?:\.\w+)*)(?P<hyphen>-?)"
_POSITIONAL: Final = r"%[sd]\b|\{0?\}|#[ap]\d\b|#args\b"
_ID_NAME: Final = r"(?:^|[_.])id$|[a-z]I[dD]$"
_UNFINISHED: Final = r"[:*]$|%\(\w+\)[sd]"  # a prefix, a pattern, or a printf field of any name


def refuse_mistyped_field(name: LockName, function: Callable[..., Any], shared: str) -> None:
    """Raise ValueError if `mistyped_field` finds a field. ``shared`` is what calls of one name share."""
    if field := mistyped_field(name, function):
        raise ValueError(
            f"the name {name!r} does not fill in {field}, so calls that differ in it would share {shared}:"
            f" write {{{field}}}, in a str and with single ASCII braces. If they are meant to share it, pass"
            " a function that returns the name"
        )


def warn_of_mistyped_field(name: LockName, function: Callable[..., Any]) -> None:
    """Warn once if `mistyped_field` finds a field."""
    if field := mistyped_field(name, function):
        _log_warning(name, field)


def mistyped_field(name: LockName, function: Callable[..., Any]) -> str | None:
    """Return the argument of ``function`` that ``name`` seems to refer to, but not as ``{parameter}``."""
    if not isinstance(name, (str, bytes)):
        return None
    with suppress(Exception):  # built-in functions and proxies may have no signature
        parameters = call_signature(function).parameters.values()
        named = tuple(each.name for each in parameters if each.name not in ("self", "cls"))
        return _field_in(name, named, any(each.kind is Parameter.VAR_KEYWORD for each in parameters))
    return None


@lru_cache(1024)
def _field_in(name: str | bytes, parameters: tuple[str, ...], takes_any_keyword: bool) -> str | None:
    """Check a name only once, because Django's ``method_decorator`` decorates again for each call."""
    template = name if isinstance(name, str) else name.decode(errors="replace").replace("{", "{{")
    return _intended_field(template, parameters, takes_any_keyword)


@lru_cache(1024)
def warn_of_missing_field(template: str, field: str) -> None:
    """Warn once if a template that lacks its only possible field does not look like a fixed name."""
    if re.search(_UNFINISHED, template) or _intended_field(template, (field,), False):
        _log_warning(template, field)


@lru_cache(1024)
def _log_warning(name: LockName, field: str) -> None:
    logging.getLogger("redbolt").warning(
        "the name %r does not fill in %s, so calls that differ in it share one lock or limit:"
        " write {%s}, in a str and with single ASCII braces",
        *(name, field, field),
    )


def _intended_field(template: str, parameters: tuple[str, ...], takes_any_keyword: bool) -> str | None:
    """Return the field that the literal text of a template seems to stand for, or None."""
    filled = {match["root"] for match in re.finditer(_FIELD_OR_ESCAPE, template)} - {None}
    if not takes_any_keyword:  # a rate limiter keeps any other field as text
        filled &= {*parameters, "self", "cls"}
    literal = re.sub(_FIELD_OR_ESCAPE, lambda match: ":" if match["root"] in filled else match[0], template)
    unused = {_folded(parameter): parameter for parameter in parameters if parameter not in filled}
    first_unused = next(iter(unused.values()), None)

    for opener, word, attributes, hyphen in re.findall(_WORD, literal.replace("{{", "{")):
        is_id = not hyphen and re.search(_ID_NAME, word + attributes)
        if opener == "{" and filled and not is_id:  # a hash tag beside a correct field
            continue

        # A plain word may equal a parameter by chance, as in "migrate:db", so it counts only if it is an ID.
        is_missing_id = is_id and not filled
        parameter = "self" if word == "self" and attributes else unused.get(_folded(word))
        if parameter and (opener or is_missing_id):
            return f"{parameter}{attributes}"
        if opener == "\uff5b" or (opener and is_missing_id):
            similar = (name for key, name in unused.items() if key in word.lower() or word.lower() in key)
            return word if takes_any_keyword else next(similar, None if opener == "{" else first_unused)
    return first_unused if not filled and re.search(_POSITIONAL, literal) else None


def _folded(identifier: str) -> str:
    """Return the same text for ``order_id`` and ``orderId``."""
    return identifier.replace("_", "").lower()
