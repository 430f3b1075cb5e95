"""Reads and restores what a dataclass or a pydantic model holds beside its fields: private attributes, and
those that ``__post_init__`` sets.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Container, Mapping
from datetime import datetime
from inspect import getattr_static
from types import MemberDescriptorType
from typing import Any, Final

__all__ = ["attributes_of", "set_attribute"]

# Their subclasses, time zones and shared items do not survive decoding.
_SIMPLIFIED_TYPES: Final = tuple, list, Mapping, set, str, datetime


def attributes_of(instance: Any, fields: Container[str]) -> dict[str, Any]:
    """Return an object's attributes other than its fields."""
    state: Any = object.__getstate__(instance)
    in_dict, in_slots = state if isinstance(state, tuple) else (state, {})
    private = in_slots.get("__pydantic_private__")
    attributes = {**(in_dict or {}), **in_slots, **(private or {})}
    return {
        name: value
        for name, value in attributes.items()
        if name not in fields and _is_state(type(instance), name)
    }


def set_attribute(instance: Any, name: str, value: object) -> None:
    """Restore an attribute, unless the class has since made it a property or the like."""
    cls = type(instance)
    if not _is_state(cls, name):
        return
    if name in getattr(cls, "__private_attributes__", ()):
        private = instance.__pydantic_private__
        private[name] = _with_type_of(private.get(name), value)
    elif hasattr(instance, "__dict__") or hasattr(cls, name):  # the class may have lost the slot
        object.__setattr__(instance, name, value)


def _with_type_of(created: Any, decoded: object) -> object:
    """Return a decoded value in the form that the model has created itself. Decoding turns a named tuple
    into a tuple, a `Counter` into a dict, and a time zone into an offset.
    """
    if isinstance(created, _SIMPLIFIED_TYPES) and created == decoded:
        return created
    if isinstance(created, (defaultdict, Counter, OrderedDict)) and isinstance(decoded, dict):
        mapping = _empty_copy(created)  # the original may be shared with other objects
        mapping.update(decoded)
        return mapping
    return decoded


def _empty_copy(mapping: Any) -> Any:
    """Return an empty mapping with the same settings. `copy` fails if a subclass takes other arguments."""
    cls: Any = type(mapping)
    empty = cls.__new__(cls)
    if hasattr(mapping, "__dict__"):
        vars(empty).update(vars(mapping))
    if isinstance(mapping, defaultdict):
        empty.default_factory = mapping.default_factory
    return empty


def _is_state(cls: type, name: str) -> bool:
    """Return whether an attribute is the object's own, and not managed by Python, SQLAlchemy or a descriptor
    such as `functools.cached_property`.
    """
    if name.startswith(("__", "_sa_", "_AssociationProxy_")):
        return False
    member = getattr_static(cls, name, None)
    return isinstance(member, MemberDescriptorType) or not hasattr(type(member), "__get__")
