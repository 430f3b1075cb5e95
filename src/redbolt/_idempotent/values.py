"""Results that JSON cannot hold, as nested ``[kind, data]``. A record only chooses among the types here and
the classes that the function itself names: nothing is imported.
"""

from __future__ import annotations

import inspect
import ipaddress
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path, PurePath
from typing import Any, Final, get_args, get_origin, get_type_hints
from uuid import UUID

__all__ = ["find_class", "is_model", "pack", "unpack", "wrapped"]

# Each type with how it is written and read. A subclass comes before its base.
_TYPES: Final[dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]]] = {
    **{kind: (kind.isoformat, kind.fromisoformat) for kind in (datetime, date, time)},
    **{kind: (str, kind) for kind in (Decimal, UUID, Path, PurePath)},
    **{
        kind: (str, kind)
        for form in ("Interface", "Address", "Network")
        for kind in (getattr(ipaddress, f"IPv4{form}"), getattr(ipaddress, f"IPv6{form}"))
    },
    **{kind: (list, kind) for kind in (tuple, set, frozenset)},
    timedelta: (lambda span: [span.days, span.seconds, span.microseconds], lambda parts: timedelta(*parts)),
    bytes: (lambda data: b64encode(data).decode(), b64decode),
    Mapping: (lambda mapping: [list(pair) for pair in mapping.items()], dict),
}
_READERS: Final = {kind.__name__: read for kind, (_, read) in _TYPES.items()}


def is_model(kind: type) -> bool:
    """Whether it is a model of pydantic."""
    return hasattr(kind, "model_construct")


def wrapped(kind: type) -> Callable[[Any], Any] | None:
    """For an enum, a secret or a URL of pydantic: the function that gives the value from which it is made."""
    if issubclass(kind, Enum):
        return lambda member: member.value
    if is_model(kind) or is_dataclass(kind):
        return None
    return getattr(kind, "get_secret_value", None) or getattr(kind, "unicode_string", None)


def _name(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def pack(value: Any) -> Any:
    """A value as data for JSON."""
    kind = type(value)
    if inner := wrapped(kind):
        return ["class", _name(kind), pack(inner(value))]
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, list):
        return ["list", *map(pack, value)]
    if is_model(kind):
        given = {name: getattr(value, name) for name in kind.model_fields} | (value.model_extra or {})
        return ["class", _name(kind), pack(given), pack(sorted(value.model_fields_set))]
    if is_dataclass(kind):
        return ["class", _name(kind), pack({one.name: getattr(value, one.name) for one in fields(kind)})]
    for base, (write, _) in _TYPES.items():
        if isinstance(value, base):
            return [base.__name__, pack(write(value))]
    raise TypeError(f"it contains a value of type {kind.__name__}")


def unpack(data: Any, find: Callable[[str], Any]) -> Any:
    """The value that `pack` was given. An object whose class ``find`` does not know stays plain data."""
    if not isinstance(data, list):
        return data
    tag, *parts = (unpack(part, find) for part in data)
    if tag != "class":
        return parts if tag == "list" else _READERS[tag](*parts)
    name, content, *given = parts
    if (kind := find(name)) is None:
        return content
    if wrapped(kind):
        return kind(content)
    # Validators and `__post_init__` have run already, and may change a value again.
    made = (
        kind.model_construct(_fields_set=set(*given), **content) if is_model(kind) else object.__new__(kind)
    )
    for field in content.keys() & (kind.model_fields if is_model(kind) else kind.__dataclass_fields__):
        object.__setattr__(made, field, content[field])  # also where a name is the alias of another field
    return made


def find_class(function: Callable[..., Any], known: dict[str, Any], name: str) -> Any:
    """The function's class of this name, or None. It may have been defined since the last search."""
    if name not in known:
        known.update(_classes_of(function))
    return known.get(name) or known.get(name.partition(":")[2])  # it may have moved, or be in `__main__`


def _classes_of(function: Callable[..., Any]) -> dict[str, Any]:
    """The classes in the return annotation and the body, with their subclasses and those of their fields."""
    function, scope = inspect.unwrap(getattr(function, "func", function)), {}
    with suppress(TypeError, ValueError):
        variables = inspect.getclosurevars(function)
        scope = {**variables.globals, **variables.nonlocals}
    queue = [*_hints(function, scope), *(one for one in scope.values() if issubclass(type(one), type))]
    found: dict[Any, None] = {}
    for hint in queue:
        queue += get_args(hint)
        kind = get_origin(hint) or hint
        if not isinstance(kind, type) or kind in found or kind.__module__ in ("pydantic.main", "enum"):
            continue
        if is_model(kind):
            queue += [one.annotation for one in kind.model_fields.values()]  # type: ignore[attr-defined]
        elif is_dataclass(kind) or hasattr(kind, "__total__"):  # or a TypedDict
            queue += _hints(kind, scope)
        elif not wrapped(kind):
            continue
        found[kind] = None
        queue += type.__subclasses__(kind)
    kinds = [kind for kind in reversed(found) if not hasattr(kind, "__total__")]
    return {name: kind for kind in kinds for name in (_name(kind), kind.__qualname__)}


def _hints(owner: Any, scope: dict[str, Any]) -> list[Any]:
    """The annotations of a class, or the return annotation. Each may name what is not defined."""
    hints: list[Any] = []
    for one in getattr(owner, "__mro__", [owner]):
        names = getattr(one, "__globals__", None) or getattr(inspect.getmodule(one), "__dict__", {})
        with suppress(Exception):
            for name, hint in inspect.get_annotations(one).items():
                if isinstance(owner, type) or name == "return":
                    with suppress(Exception):
                        holder = type("Holder", (), {"__annotations__": {name: hint}})
                        hints += get_type_hints(holder, names, scope).values()
    return hints
