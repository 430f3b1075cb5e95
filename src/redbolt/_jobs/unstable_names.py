"""Detects lock names that differ between callers who mean the same thing."""

from __future__ import annotations

import gc
import logging
import re
from collections.abc import Iterator, Mapping, MappingView, Set
from dataclasses import fields, is_dataclass
from functools import lru_cache
from itertools import islice
from types import FunctionType, ModuleType
from typing import Final

__all__ = ["has_address", "is_unordered", "warn_of_order"]

_log = logging.getLogger("redbolt")
_HEX: Final = re.compile(r"0x[0-9a-fA-F]{6,16}(?![0-9a-fA-F])")
_SEARCHED: Final = 2000  # objects, at most


def has_address(text: str, source: object) -> bool:
    """Whether a text shows the memory address of its source, or of an object in it. Data that merely looks
    like an address does not count.
    """
    numbers = {int(number, 16) for number in _HEX.findall(text)}
    return bool(numbers) and not numbers.isdisjoint(map(id, islice(_reachable(source), _SEARCHED)))


def _reachable(source: object) -> Iterator[object]:
    """An object and the data that it refers to, nearest first."""
    queue, seen = [source], set()
    for item in queue:
        if id(item) not in seen:
            seen.add(id(item))
            yield item
            if not issubclass(type(item), (type, ModuleType, FunctionType)):
                queue.extend(gc.get_referents(item))


def is_unordered(value: object, depth: int = 4) -> bool:
    """Whether a value is or contains a dict or a set: equal ones can print in different orders."""
    if is_dataclass(value) and not isinstance(value, type):
        value = [getattr(value, field.name, None) for field in fields(value) if field.repr]
    if isinstance(value, (list, tuple)):
        return depth > 0 and any(is_unordered(item, depth - 1) for item in value)
    return isinstance(value, (Mapping, MappingView, Set))


@lru_cache(1024)
def warn_of_order(origin: str) -> None:
    """Log, once for each origin of names, that a name depends on the order of a dict or a set."""
    _log.warning(
        "%s puts a dict or set into the lock name. Equal ones can print in different orders, and their"
        " callers then do not exclude one another: use an ID, or a name function that sorts the items",
        origin,
    )
