"""Decodes the command replies that ``transaction_run.lua`` stores in a commit's receipt key.

Numbers in Lua are exact only up to 2^53, so the script rereads a larger counter as a string. For a
``BITFIELD`` field of more than 53 bits, the low bits are read separately and used to correct the rounded
value.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final

from redbolt._locks.redis.transaction.commands import ASSIGN, DELETE, CommandArguments

__all__ = ["Reply", "add_low_bit_reads", "decode_receipt"]

type Reply = bytes | int | list[Reply] | None
"""The reply to a command of `Transaction.run`."""

# The number of arguments in each BITFIELD subcommand, including its name.
_BITFIELD_ARITY: Final = {b"GET": 3, b"SET": 4, b"INCRBY": 4, b"OVERFLOW": 2}
_BITFIELD_OVER_53_BITS: Final = re.compile(rb"[iuIU](5[4-9]|6[0-4]) (#?)(\d{1,10})")
_LOW_BITS: Final = 16


def add_low_bit_reads(command: CommandArguments) -> tuple[CommandArguments, list[tuple[int, int]]]:
    """Extend a BITFIELD command so that it also reads the low bits of each field wider than 53 bits.

    Return the command and, for each such field, the reply indexes of its value and of its low bits. Other
    commands are returned unchanged.
    """
    if not command[0].upper().startswith(b"BITFIELD"):
        return command, []
    arguments = list(command[:2])
    rest = command[2:]
    count = 0
    wide_fields: list[tuple[int, int]] = []
    while rest:
        name = rest[0].upper()
        length = _BITFIELD_ARITY.get(name, len(rest))
        operation = rest[:length]
        rest = rest[length:]
        if field := _BITFIELD_OVER_53_BITS.fullmatch(b" ".join(operation[1:3])):
            bits = int(field[1])
            offset = int(field[3])
            end = (offset * bits if field[2] else offset) + bits
            low = b"GET", b"u%d" % _LOW_BITS, b"%d" % (end - _LOW_BITS)
            is_new_value = name == b"INCRBY"  # SET replies with the old value
            operation = operation + low if is_new_value else low + operation
            wide_fields.append((count, count + 1) if is_new_value else (count + 1, count))
            count += 1
        arguments += operation
        if name != b"OVERFLOW":
            count += 1
    return tuple(arguments), wide_fields


def decode_receipt(receipt: bytes, commands: Sequence[CommandArguments]) -> list[Reply]:
    """Decode the commands' replies from a receipt. String assignments and deletions have no reply.

    Raises:
        OverflowError: the replies are too long, or a number is not exact.
    """
    if b"\n" not in receipt:
        raise OverflowError("they total more than 1,000,000 bytes")
    results: list[Reply] = []
    offset = receipt.index(b"\n") + 1
    for command in commands:
        reply, offset = _decode_reply(receipt, offset)
        if isinstance(reply, float):
            raise OverflowError(
                f"the reply to {command[0].decode()} is above 2^53, which a script cannot return exactly"
            )
        if isinstance(reply, list) and (wide_fields := add_low_bit_reads(command)[1]):
            reply = _correct_rounding(reply, wide_fields)
        if command[0] not in (ASSIGN, DELETE):
            results.append(reply)
    return results


def _correct_rounding(replies: list[Any], wide_fields: list[tuple[int, int]]) -> list[Reply]:
    """Return the replies to the user's original BITFIELD command.

    Each rounded value is corrected to the nearest number that has the right low bits.
    """
    half = 1 << _LOW_BITS - 1
    for index, low in wide_fields:
        if isinstance(replies[index], float):
            rounded = int(replies[index])
            replies[index] = rounded + (replies[low] - rounded + half) % (2 * half) - half
    added = {low for _, low in wide_fields}
    return [reply for index, reply in enumerate(replies) if index not in added]


def _decode_reply(text: bytes, offset: int) -> tuple[Any, int]:
    """Decode one reply, and return it with the offset of the next. A rounded number becomes a float."""
    kind = text[offset : offset + 1]
    if kind == b"_":
        return None, offset + 1

    end = text.index(b"\n", offset)
    number = int(text[offset + 1 : end])
    offset = end + 1
    if kind in (b":", b"~"):
        return number if kind == b":" else float(number), offset

    if kind == b"*":
        replies = []
        for _ in range(number):
            reply, offset = _decode_reply(text, offset)
            replies.append(reply)
        return replies, offset
    return text[offset : offset + number], offset + number
