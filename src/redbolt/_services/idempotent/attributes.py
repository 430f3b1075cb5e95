"""Reads and restores what a dataclass or a pydantic model holds beside its fields: private attributes, and
those that ``__post_init__`` sets.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from inspect import getattr_static
from types import MemberDescriptorType
from typing import Any

__all__ = ["attributes_of", "set_attribute"]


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
        # Keep an equal default, since a `defaultdict` or a `Counter` is decoded as a plain dict.
        if not isinstance(private.get(name), Mapping) or private[name] != value:
            private[name] = value
    elif hasattr(instance, "__dict__") or hasattr(cls, name):  # the class may have lost the slot
        object.__setattr__(instance, name, value)


def _is_state(cls: type, name: str) -> bool:
    """Return whether an attribute is the object's own, and not managed by Python, SQLAlchemy or a descriptor
    such as `functools.cached_property`.
    """
    if name.startswith(("__", "_sa_")):
        return False
    member = getattr_static(cls, name, None)
    return isinstance(member, MemberDescriptorType) or not hasattr(type(member), "__get__")
