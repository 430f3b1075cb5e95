"""The data that a lock guards: its keys, as users write them and as they are sent."""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from redbolt._base import process
from redbolt._base.clock import on_offset
from redbolt._engine import MAX_KEY, Engine, is_of_slot
from redbolt._redis.packing import pack_command
from redbolt._transaction.commands import MAX_BYTES, MAX_KEYS
from redbolt._transaction.section import Group
from redbolt.errors import quoted
from redbolt.lease import Terms
from redbolt.node import check_key

if TYPE_CHECKING:
    from redbolt._lock.backend import LockBackend

__all__ = ["Guarded", "Key", "Plan", "Value", "encoded", "reading"]

Key: TypeAlias = "str | bytes"
Value: TypeAlias = "str | bytes | int | float"


def reading(keys: Iterable[bytes]) -> bytes:
    """The commands that read keys."""
    return b"".join([pack_command((b"GET", key)) for key in keys])


class Plan(NamedTuple):
    """The keys that a transaction reads, and the packed commands that read them."""

    keys: tuple[bytes, ...]
    read: frozenset[bytes]
    reading: bytes


class Guarded:
    """The keys that the transactions of one lock object use, as they are sent.

    Attributes:
        group: the process's transactions on the same lock.
        names: keys in bytes, by what the user writes.
        plans: by the arguments of ``lock.transaction``.
    """

    __slots__ = ("_backend", "group", "names", "plans")

    def __init__(self, backend: LockBackend, group: Group) -> None:
        self._backend = weakref.ref(backend)
        self.group = group
        self.names: dict[Key, bytes] = {}
        self.plans: dict[tuple[Any, ...], Plan] = {}

    @classmethod
    def of(cls, backend: LockBackend) -> Guarded:
        """Those of a lock object that has none yet."""
        options = backend.options
        group = Group()
        if options.local_queue:
            name = (
                backend.engine,
                backend.key,
                backend.layout.acquire.index,
                options.terms,
                options.node_timeout_ns,
                backend.has_company,  # nobody with a fence may follow one without
            )
            group = _groups.setdefault(name, group)
        _all_groups.add(group)
        backend.guarded = guarded = cls(backend, group)
        return guarded

    def name(self, key: object) -> bytes:
        """A key in bytes."""
        if isinstance(key, str):
            encoded = key.encode()
        elif isinstance(key, bytes):
            encoded = key
        else:
            raise TypeError(f"a key must be str or bytes, not {type(key).__name__}")
        backend = self._backend()
        assert backend is not None
        if not encoded or len(encoded) > MAX_KEY:
            raise ValueError(f"a key must have from 1 to {MAX_KEY} bytes, not {len(encoded)}")
        check_key(backend.engine.nodes, key, encoded)
        if is_of_slot(backend.engine) and not backend.engine.has(encoded):
            raise ValueError(
                f"{quoted(encoded)} is in another slot of the cluster than the lock {quoted(backend.key)}:"
                " give both names the same part in braces, as in {42}:lock and {42}:stock"
            )
        if encoded == backend.key:
            raise ValueError(f"{quoted(encoded)} is the key of the lock itself: its data needs another one")
        if len(self.names) >= _MOST_NAMES:
            self.names.clear()
        self.names[key] = encoded
        return encoded

    def plan(self, keys: tuple[Any, ...]) -> Plan:
        """What a transaction with these arguments reads."""
        given = keys
        if len(keys) == 1 and not isinstance(keys[0], (str, bytes)):
            if not isinstance(keys[0], Iterable):
                raise TypeError(f"a key must be str or bytes, not {type(keys[0]).__name__}")
            keys = tuple(keys[0])
        if len(keys) > MAX_KEYS:
            raise ValueError(f"a transaction has at most {MAX_KEYS} keys, not {len(keys)}")
        names = tuple(dict.fromkeys([self.name(key) for key in keys]))
        commands = reading(names)
        if len(commands) > MAX_BYTES:
            raise ValueError(f"the keys of a transaction have at most {MAX_BYTES:,} bytes")
        plan = Plan(names, frozenset(names), commands)
        if given is keys and len(keys) <= _FEW_KEYS:
            if len(self.plans) >= _MOST_PLANS:
                self.plans.clear()
            self.plans[keys] = plan
        return plan


_MOST_NAMES: Final = 1_024
_MOST_PLANS: Final = 256
_FEW_KEYS: Final = 8
_Name: TypeAlias = tuple[Engine, bytes, int, Terms, int, bool]
_groups: weakref.WeakValueDictionary[_Name, Group] = weakref.WeakValueDictionary()
_all_groups: weakref.WeakSet[Group] = weakref.WeakSet()  # with those of locks that have their own


def _forget_all() -> None:
    for group in list(_all_groups):
        group.reset()


def _on_offset(offset_ns: int) -> None:
    for group in list(_all_groups):
        for member in list(group.waiting):
            member.wake()


process.on_fork(_forget_all)
on_offset(_on_offset)


def encoded(value: object) -> bytes:
    """The bytes of a value, as redis-py sends them."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, int) and not isinstance(value, bool):
        return int.__repr__(value).encode()  # derived classes, such as enums, have others
    if isinstance(value, float):
        return float.__repr__(value).encode()
    if isinstance(value, (bytearray, memoryview)):
        return bytes(value)
    hint = (
        "; to delete a key, write del tx[key]" if value is None else "; convert it first, for example by json"
    )
    raise TypeError(f"a value must be bytes, str, int or float, not {type(value).__name__}{hint}")
