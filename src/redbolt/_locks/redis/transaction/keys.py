"""What a transaction reads and writes: strings, fields of hashes and members of sets."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from redis.crc import key_slot

from redbolt._base.arguments import MAX_KEY
from redbolt._locks.redis.transaction.commands import (
    GET,
    HGET,
    ITEM_COMMAND,
    ITEM_KEY,
    MAX_BYTES,
    MAX_KEYS,
    PTTL,
    SISMEMBER,
    Item,
)
from redbolt._redis.clients.key_names import PLAIN_KEY_FORM, KeyForm, check_data_key
from redbolt._redis.engine import Engine
from redbolt._redis.protocol.keys import RESULT_PREFIX, check_braces
from redbolt._redis.protocol.packing import pack_command
from redbolt.errors import quoted

__all__ = ["DataKeys", "Field", "Key", "Member", "Value", "describe", "encode_value", "pack_reads"]

type Value = str | bytes | int | float


@dataclass(frozen=True, slots=True)
class Field:
    """A field of a hash, for use in place of a key in a transaction: ``tx[Field("article:42", "stock")]``.

    Args:
        key: the key of the hash.
        name: the name of the field.
    """

    key: str | bytes
    name: Value


@dataclass(frozen=True, slots=True)
class Member:
    """A member of a set, for use in place of a key in a transaction.

    ``tx[Member("buyers", 17)]`` is True if the set contains the member, and False otherwise.

    Args:
        key: the key of the set.
        name: the member.
    """

    key: str | bytes
    name: Value


type Key = str | bytes | Field | Member
_STRING_TYPES: Final = (str, bytes)
_SINGLE_KEY_TYPES: Final = (str, bytes, Field, Member)


class DataKeys:
    """Checks the keys of a transaction, and converts them to the form in which they are sent.

    Attributes:
        string_items: maps each validated string key to the GET command that reads it.
    """

    __slots__ = ("_engine", "_key_forms", "_locks", "string_items")

    def __init__(self, engine: Engine, locks: Sequence[bytes], forms: Sequence[KeyForm]) -> None:
        if engine.slot is not None:
            check_braces(locks[0])
        self._engine = engine
        self._locks = locks
        # The key settings come from each lock's client, because different clients can share one engine.
        self._key_forms = forms
        self.string_items: dict[object, Item] = {}

    def item(self, key: object) -> Item:
        """Validate a key, `Field` or `Member`, and return the command that reads it."""
        if not isinstance(key, _STRING_TYPES):
            return self._field_or_member_item(key)
        if item := self.string_items.get(key):
            return item

        name = key.encode() if isinstance(key, str) else key
        engine = self._engine
        if not name or len(name) > MAX_KEY:
            raise ValueError(f"a key must be 1 to {MAX_KEY} bytes long, got {len(name)}")
        # Check that the user's client would address the same key. Skip the keys of an idempotent function's
        # result and its age, which that client never reads.
        if PLAIN_KEY_FORM not in self._key_forms and not name.startswith((RESULT_PREFIX, b"redbolt_commit:")):
            check_data_key(self._key_forms, key)

        if engine.slot is not None and key_slot(name) != engine.slot:
            raise ValueError(
                f"{quoted(name)} is in another slot of the cluster than the lock {quoted(self._locks[0])}:"
                " give both names the same hash tag in braces, as in {42}:lock and {42}:stock"
            )

        if name in self._locks:
            raise ValueError(
                f"{quoted(name)} is the key of the lock itself: store the data under a different key"
            )

        item = self.string_items[key] = GET, name
        return item

    def _field_or_member_item(self, key: object) -> Item:
        if isinstance(key, (Field, Member)):
            if isinstance(key.key, _STRING_TYPES):
                name = encode_value(key.name)
                if not name.isascii() and isinstance(key.name, str):
                    check_data_key(self._key_forms, key.name, is_field=True)
                return HGET if isinstance(key, Field) else SISMEMBER, self.item(key.key)[1], name
            key = key.key
        raise TypeError(f"a key must be str or bytes, not {type(key).__name__}")

    def items(self, keys: Sequence[object]) -> dict[Item, None]:
        """Return the commands that read these keys, in order and without duplicates.

        A PTTL command is added for each key if the request has room. ``keys`` may also contain a single
        iterable of keys.
        """
        if len(keys) == 1 and not isinstance(keys[0], _SINGLE_KEY_TYPES) and isinstance(keys[0], Iterable):
            keys = tuple(keys[0])
        if len(keys) > MAX_KEYS:
            raise ValueError(f"a transaction may use at most {MAX_KEYS} keys, not {len(keys)}")

        items: dict[Item, None] = {}
        size = 0
        for key in keys:
            item = self.item(key)
            items[PTTL, item[ITEM_KEY]] = items[item] = None
            size += 2 * len(item[ITEM_KEY]) + len(item[-1]) + 64

        # The request may be too large, so drop the PTTL commands for strings. Hashes and sets still need
        # theirs, since an absent field does not reveal that the key expired.
        if size > MAX_BYTES:
            string_items = {(PTTL, item[ITEM_KEY]) for item in items if item[ITEM_COMMAND] is GET}
            items = {item: None for item in items if item not in string_items}
            pack_reads(items)  # raises if the request is still too large
        return items


def pack_reads(items: Iterable[Item]) -> bytes:
    """Pack the commands that read the items. Raises ValueError if the request is too large."""
    commands = pack_command(*items)
    if len(commands) > MAX_BYTES:
        raise ValueError(f"the key names in a transaction must total at most {MAX_BYTES:,} bytes")
    return commands


def describe(item: Item) -> str:
    """Format an item for a message, as the user would write it."""
    names = ", ".join(map(quoted, item[1:]))
    command = item[ITEM_COMMAND]
    return f"Field({names})" if command is HGET else f"Member({names})" if command is SISMEMBER else names


def encode_value(value: object) -> bytes:
    """Encode a value to bytes in the same way as redis-py."""
    if type(value) is int:
        return b"%d" % value
    if isinstance(value, bytes):
        return value

    if isinstance(value, str):
        return value.encode()
    if isinstance(value, int) and not isinstance(value, bool):
        return int.__repr__(value).encode()  # subclasses, such as enums, override __repr__

    if isinstance(value, float):
        return float.__repr__(value).encode()
    if isinstance(value, (bytearray, memoryview)):
        return bytes(value)

    hint = (
        "; to delete a key, write del tx[key]"
        if value is None
        else "; convert it first, for example with json.dumps()"
    )
    raise TypeError(f"a value must be bytes, str, int or float, not {type(value).__name__}{hint}")
