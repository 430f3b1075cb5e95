"""Detects lock names that vary for the same resource, or collide for different resources."""

from __future__ import annotations

import gc
import logging
import re
from collections.abc import Iterator, Mapping, MappingView, Set
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import lru_cache
from itertools import islice
from types import FunctionType, ModuleType
from typing import Final

__all__ = ["check_part"]

_log = logging.getLogger("redbolt")
_HEX_ADDRESS: Final = re.compile(r"0x[0-9a-fA-F]{6,16}(?![0-9a-fA-F])")
_MAX_INSPECTED_OBJECTS: Final = 2000  # the maximum number of objects to inspect


def check_part(origin: str, text: str, value: object, advice: str, *, is_shown: bool) -> None:
    """Raise ValueError if ``value`` makes ``text`` useless as a lock name, and warn if equal values can
    produce different names. ``is_shown`` means that ``text`` is known to be formatted from ``value``.
    """
    if "0x" in text and _has_memory_address(text, value):
        raise ValueError(
            f"{origin} puts a memory address into the lock name ({text:.200}), so the lock would exclude"
            f" nobody: use {advice} that is the same in every process, or give the class a __str__"
        )
    if "*" * 10 in text and any(
        hasattr(type(obj), "get_secret_value")
        for obj in islice(_reachable_objects(value), _MAX_INSPECTED_OBJECTS)
    ):
        raise ValueError(
            f"{origin} puts the mask of a secret into the lock name, so all secrets would share one name: use"
            " an ID, or a name function that hashes get_secret_value()"
        )
    # Use `type`, because `isinstance` would force a lazy proxy object to evaluate itself.
    cls = type(value)
    if issubclass(cls, (bytes, bytearray)):
        if ("b'" in text or 'b"' in text) and repr(value) in text:
            _warn(origin, "bytes", "The same ID as text gives a different name", "decode them")
    elif issubclass(cls, Enum):
        if f"{cls.__name__}." in text and str(value) in text:
            _warn(origin, "an enum", "Its plain value gives a different name", "use its .value")
    elif ("{" in text or "([" in text) and (
        _is_unordered(value) if is_shown else issubclass(cls, (dict, Set)) and str(value) in text
    ):
        advice = "use an ID, or a name function that sorts the items"
        _warn(origin, "a dict or set", "Its items can print in different orders", advice)


def _has_memory_address(text: str, source: object) -> bool:
    """Return whether ``text`` contains the memory address of ``source``, or of an object that it refers to.

    Data that merely looks like an address does not count.
    """
    numbers = {int(number, 16) for number in _HEX_ADDRESS.findall(text)}
    return bool(numbers) and not numbers.isdisjoint(
        map(id, islice(_reachable_objects(source), _MAX_INSPECTED_OBJECTS))
    )


def _reachable_objects(source: object) -> Iterator[object]:
    """Yield an object and the data that it refers to, breadth first."""
    queue = [source]
    seen = set()
    for item in queue:
        if id(item) not in seen:
            seen.add(id(item))
            yield item
            if not issubclass(type(item), (type, ModuleType, FunctionType)):
                queue.extend(gc.get_referents(item))


def _is_unordered(value: object, depth: int = 4) -> bool:
    """Return whether a value is or contains a dict or set, whose items can print in varying order."""
    if is_dataclass(value) and not isinstance(value, type):
        value = [getattr(value, field.name, None) for field in fields(value) if field.repr]
    if isinstance(value, (list, tuple)):
        return depth > 0 and any(_is_unordered(item, depth - 1) for item in value)
    return isinstance(value, (Mapping, MappingView, Set))


@lru_cache(1024)
def _warn(origin: str, what: str, problem: str, advice: str) -> None:
    """Log the warning once for each placeholder or name function."""
    message = (
        "%s puts %s into the lock name. %s, so callers that mean the same lock may not exclude one another:"
        " %s"
    )
    _log.warning(message, origin, what, problem, advice)
