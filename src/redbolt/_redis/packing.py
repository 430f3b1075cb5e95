"""Encodes commands in the wire protocol, RESP."""

from __future__ import annotations

from collections.abc import Sequence

__all__ = ["MAX_PACKED", "pack_arguments", "pack_command", "pack_with_arguments"]

MAX_PACKED = 250_000
"""The maximum size of packed arguments in bytes, chosen to fit into a connection's buffer of unsent data."""
_SHORT = 256
# Precomputed, because formatting a length costs more than the rest of the encoding.
_LENGTH_LINES = tuple(b"$%d" % length for length in range(_SHORT))


def pack_command(*commands: Sequence[bytes]) -> bytes:
    """Encode commands as RESP."""
    lines = []
    for words in commands:
        lines.append(b"*%d" % len(words))
        for word in words:
            length = len(word)
            lines.append(_LENGTH_LINES[length] if length < _SHORT else b"$%d" % length)
            lines.append(word)

    lines.append(b"")
    return b"\r\n".join(lines)


def pack_with_arguments(words: Sequence[bytes], rest: bytes) -> bytes:
    """Encode one command as RESP: ``words``, followed by ``rest``, which is a result of `pack_arguments`."""
    count = len(words) + int.from_bytes(rest[:4], "little")
    return b"*%d\r\n%b%b" % (count, pack_arguments(words)[4:], rest[4:])


# Cython implementation: `packed_arguments` in _core/packing.pxi.
def pack_arguments(words: Sequence[bytes], more: int = 0) -> bytes:
    """Pack several command words into one argument: a four-byte word count, followed by the words in RESP.

    The count includes ``more`` words that the caller will append. A command refers to a packed argument by a
    negative index; see `Part`.
    """
    count = (len(words) + more).to_bytes(4, "little")
    lines = []
    for word in words:
        length = len(word)
        lines.append(_LENGTH_LINES[length] if length < _SHORT else b"$%d" % length)
        lines.append(word)

    lines.append(b"")
    return count + b"\r\n".join(lines)
