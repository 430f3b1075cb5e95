"""Packs commands into the form in which they are sent (RESP)."""

from __future__ import annotations

from collections.abc import Sequence

__all__ = ["MAX_PACKED", "pack_arguments", "pack_command"]

MAX_PACKED = 250_000
"""Most bytes of the arguments that `pack_arguments` joins; it fits into a connection's backlog."""
_SHORT = 256
_HEADERS = [b"$%d\r\n" % size for size in range(_SHORT)]  # formatting is most of the cost of packing


def _joined(head: bytes, words: Sequence[bytes]) -> bytes:
    lines = [head]
    for word in words:
        size = len(word)
        lines += (_HEADERS[size] if size < _SHORT else b"$%d\r\n" % size, word, b"\r\n")
    return b"".join(lines)


def pack_command(words: Sequence[bytes]) -> bytes:
    """Return one command as it is sent."""
    return _joined(b"*%d\r\n" % len(words), words)


def pack_arguments(words: Sequence[bytes]) -> bytes:
    """Return any number of arguments as the one argument that a negative `Part` stands for: how many they
    are, in four bytes, and the arguments as they are sent.
    """
    return _joined(len(words).to_bytes(4, "little"), words)
