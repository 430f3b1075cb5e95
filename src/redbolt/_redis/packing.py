"""Packs commands into the form in which they are sent (RESP)."""

from __future__ import annotations

from collections.abc import Sequence

__all__ = ["MAX_PACKED", "pack_arguments", "pack_command", "pack_with_arguments"]

MAX_PACKED = 250_000
"""Most bytes of the arguments that `pack_arguments` joins; it fits into a connection's backlog."""
_SHORT = 256
_LENGTH_LINES = tuple(b"$%d" % length for length in range(_SHORT))  # formatting costs more than all the rest


def pack_command(*commands: Sequence[bytes]) -> bytes:
    """Return commands as they are sent."""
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
    """Return one command as it is sent: some words, and the ``rest`` that `pack_arguments` has joined."""
    count = len(words) + int.from_bytes(rest[:4], "little")
    return b"*%d\r\n%b%b" % (count, pack_arguments(words)[4:], rest[4:])


# Native twin: `packed_arguments` in _core/packing.pxi.
def pack_arguments(words: Sequence[bytes], more: int = 0) -> bytes:
    """Return any number of arguments as the one argument that a negative `Part` stands for: how many they
    are, in four bytes, and the arguments as they are sent. The caller appends ``more`` of them.
    """
    count = (len(words) + more).to_bytes(4, "little")
    lines = []
    for word in words:
        length = len(word)
        lines.append(_LENGTH_LINES[length] if length < _SHORT else b"$%d" % length)
        lines.append(word)

    lines.append(b"")
    return count + b"\r\n".join(lines)
