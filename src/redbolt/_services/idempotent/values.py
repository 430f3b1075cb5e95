"""Encodes results that plain JSON cannot represent, as nested ``[kind, data]`` lists. Decoding imports
nothing: a record can name only the types listed here, and dataclasses, enums and pydantic's types.

An object's attributes beside its fields precede the fields, as a JSON object under the first field's name.
That field then overwrites them for a reader that knows nothing of attributes, such as 0.13.0.
"""

from __future__ import annotations

import ipaddress
import sys
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from dataclasses import MISSING, fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path, PurePath
from typing import Any, Final
from uuid import UUID

from redbolt._services.idempotent.attributes import attributes_of, set_attribute

__all__ = ["is_model", "pack", "unpack", "unwrapper_for"]

# The encoder and decoder for each type. A subclass must come before its base class.
_TYPE_CODECS: Final[dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]]] = {
    **{cls: (cls.isoformat, cls.fromisoformat) for cls in (datetime, date, time)},
    **{cls: (str, cls) for cls in (Decimal, UUID, Path, PurePath)},
    **{
        cls: (str, cls)
        for form in ("Interface", "Address", "Network")
        for cls in (getattr(ipaddress, f"IPv4{form}"), getattr(ipaddress, f"IPv6{form}"))
    },
    **{cls: (list, cls) for cls in (tuple, set, frozenset)},
    timedelta: (lambda span: [span.days, span.seconds, span.microseconds], lambda parts: timedelta(*parts)),
    bytes: (lambda data: b64encode(data).decode(), b64decode),
    Mapping: (lambda mapping: [list(pair) for pair in mapping.items()], dict),
}
_DECODERS: Final = {cls.__name__: read for cls, (_, read) in _TYPE_CODECS.items()}

type _Links = list[tuple[Any, str]]
"""The objects and attributes that refer back to an object that is still being decoded."""


def is_model(cls: type) -> bool:
    """Return whether a class is a pydantic model."""
    return hasattr(cls, "model_construct")


def unwrapper_for(cls: type) -> Callable[[Any], Any] | None:
    """Return a function that unwraps an enum, a pydantic secret or a pydantic URL, or None for other
    types.
    """
    if issubclass(cls, Enum):
        return lambda member: member.value
    if is_model(cls) or is_dataclass(cls):
        return None
    return getattr(cls, "get_secret_value", None) or getattr(cls, "unicode_string", None)


def pack(value: Any, name_of: Callable[[type], str], owners: tuple[Any, ...] = ()) -> Any:
    """Convert a value to JSON-serializable data.

    ``name_of`` returns the name to store for a class. ``owners`` are the dataclasses and models around the
    value, from the outermost.
    """
    cls = type(value)
    if unwrap := unwrapper_for(cls):
        return ["class", name_of(cls), pack(unwrap(value), name_of)]
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, list):
        return ["list", *(pack(item, name_of, owners) for item in value)]
    if is_model(cls):
        content = {name: getattr(value, name) for name in cls.model_fields} | (value.model_extra or {})
        fields_set = pack(sorted(value.model_fields_set), name_of)
        return ["class", name_of(cls), _pack_content(value, content, name_of, owners), fields_set]
    if is_dataclass(cls):
        content = {field.name: getattr(value, field.name) for field in fields(cls)}
        return ["class", name_of(cls), _pack_content(value, content, name_of, owners)]
    for base, (write, _) in _TYPE_CODECS.items():
        if isinstance(value, base):
            return [base.__name__, pack(write(value), name_of, owners)]
    raise TypeError(f"it contains a value of type {cls.__name__}")


def _pack_content(
    instance: Any, content: dict[str, Any], name_of: Callable[[type], str], owners: tuple[Any, ...]
) -> Any:
    """Pack an object's fields and its other attributes."""
    if any(owner is instance for owner in owners):
        raise TypeError(f"it contains a cycle through a {type(instance).__name__}")
    owners = (*owners, instance)
    packed = pack(content, name_of, owners)

    values = {}
    links = {}  # attributes that refer back to an owner, with its depth
    for name, value in attributes_of(instance, content).items():
        depth = next((depth for depth, owner in enumerate(owners) if owner is value), None)
        if depth is not None:
            links[name] = depth
            continue
        try:
            values[name] = pack(value, name_of, owners)
        except TypeError as error:
            if not _is_recreated(instance, content, name, value):
                raise TypeError(
                    f"the attribute {type(instance).__name__}.{name} would be lost, so make it a"
                    f" cached_property; {error}"
                ) from None

    if values or links:
        pairs = packed[1]
        pairs.insert(1, ["list", next(iter(content), ""), {"values": values, "links": links}])
    return packed


def _is_recreated(instance: Any, content: dict[str, Any], name: str, value: object) -> bool:
    """Return whether a decoded model gets such a value by itself, as from a default factory."""
    if not is_model(type(instance)):
        return False
    blank = type(instance).model_construct(**content)
    return type(attributes_of(blank, content).get(name)) is type(value)


def unpack(data: Any, find: Callable[[str], Any], owners: tuple[_Links, ...] = ()) -> Any:
    """Reverse `pack`. ``find`` returns the class for a stored name."""
    if not isinstance(data, list):
        return data
    tag, *parts = data
    if tag == "class":
        return _unpack_object(parts, find, owners)
    parts = [unpack(part, find, owners) for part in parts]
    return parts if tag == "list" else _DECODERS[tag](*parts)


def _unpack_object(parts: list[Any], find: Callable[[str], Any], owners: tuple[_Links, ...]) -> Any:
    name, content, *fields_set = parts
    cls = find(name)
    if unwrapper_for(cls):
        return cls(unpack(content, find))

    values: dict[str, Any] = {}
    links: dict[str, int] = {}
    match content:
        case ["Mapping", ["list", ["list", _, {"values": values, "links": links}], *pairs]]:
            content = ["Mapping", ["list", *pairs]]

    links_to_instance: _Links = []
    owners = (*owners, links_to_instance)
    instance = _construct(cls, unpack(content, find, owners), [unpack(part, find) for part in fields_set])
    for attribute, value in values.items():
        set_attribute(instance, attribute, unpack(value, find, owners))
    for attribute, depth in links.items():
        owners[depth].append((instance, attribute))
    for part, attribute in links_to_instance:
        set_attribute(part, attribute, instance)
    return instance


def _construct(cls: Any, content: dict[str, Any], fields_set: list[Any]) -> Any:
    """Create a dataclass or a model from its fields."""
    # Skip validators and `__post_init__`: they have already run, and a second run could change the values.
    if is_model(cls):
        instance = cls.model_construct(_fields_set=set(*fields_set), **content)
        declared = cls.model_fields
    else:
        instance = object.__new__(cls)
        content.update(_missing_defaults(cls, content))
        declared = cls.__dataclass_fields__

    field_values = {field: value for field, value in content.items() if field in declared}
    if hasattr(cls, "__mapper__") and "sqlalchemy.orm" in sys.modules:
        _fill_row(instance, field_values)
    else:
        for field, value in field_values.items():
            # Set each field directly, in case its name is also the alias of another field.
            object.__setattr__(instance, field, value)
    return instance


def _fill_row(row: Any, field_values: Mapping[str, Any]) -> None:
    """Set the fields of a SQLAlchemy row, as a query would: without its validators and events."""
    orm = sys.modules["sqlalchemy.orm"]
    mapper = orm.class_mapper(type(row))
    mapper.class_manager.setup_instance(row)

    for field, value in field_values.items():
        if field in mapper.column_attrs or field in mapper.relationships:
            orm.attributes.set_committed_value(row, field, value)
        else:
            object.__setattr__(row, field, value)

    # In a detached row, a relationship that was not stored raises an error instead of looking empty.
    if None not in mapper.primary_key_from_instance(row):
        orm.make_transient_to_detached(row)


def _missing_defaults(cls: Any, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults of the fields that a dataclass has gained since a result was stored."""
    defaults = {}
    for field in fields(cls):
        if field.name in stored:
            continue
        if field.default_factory is not MISSING:
            defaults[field.name] = field.default_factory()
        elif type(field.default).__module__ == "pydantic.fields":  # `Field(...)` in a pydantic dataclass
            info: Any = field.default
            if not info.is_required():
                defaults[field.name] = info.get_default(call_default_factory=True)
        elif field.default is not MISSING:
            defaults[field.name] = field.default
    return defaults
