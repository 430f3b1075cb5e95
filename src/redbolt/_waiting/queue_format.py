"""What ``queue.lua`` takes and sends, in the form in which it travels."""

from __future__ import annotations

from functools import lru_cache
from hashlib import sha1
from typing import Any, Final

from redbolt._redis.commands import QUEUE_LEAVE
from redbolt._redis.keys import related_key
from redbolt._redis.packing import pack_command, unpack_commands

__all__ = ["QueueFormat", "format_of", "keys_of_queue", "values_of"]

_MOST_CACHED: Final = 64


def keys_of_queue(key: bytes) -> tuple[bytes, bytes]:
    """The keys of the tickets and of the sleepers."""
    tickets = related_key("redbolt_queue", key)
    if b"{" in key:  # the locks "a" and "{a}" must not serve each other's waiters
        tickets += b":tickets"
    return tickets, tickets + b":sleepers"


class QueueFormat:
    """What the tickets of a lock have in common if one user reads the same data with them.

    A holder sends a waiter only what it reads itself, and only to the same user: a script has to declare its
    keys, and has the rights of its caller.

    Attributes:
        keys: see `keys_of_queue`.
        digest: identifies the user and the reads; empty if no data comes with a reservation.
    """

    __slots__ = ("_head", "_tail", "digest", "keys")

    def __init__(self, key: bytes, commands: bytes | None, user: str | None) -> None:
        self.keys, self.digest = keys_of_queue(key), b""
        if commands is not None:
            self.digest = sha1(repr(user).encode() + commands, usedforsecurity=False).hexdigest().encode()
        reads = unpack_commands(commands or b"")
        script: Any = QUEUE_LEAVE.variants[0][:2]
        head = [*script, b"%d" % (3 + len(reads)), key, *self.keys, *[read[1] for read in reads], b"leave"]
        tail = [self.digest, *[word for name, _, *field in reads for word in (name, *(field or [b""]))]]
        self._head = b"*%d\r\n%b" % (len(head) + 2 + len(tail), _packed(head))
        self._tail = _packed(tail)

    def leave(self, ticket: bytes, pause_us: bytes = b"0") -> bytes:
        """The packed command that gives up a place, and serves the next ticket."""
        words = self._head, len(ticket), ticket, len(pause_us), pause_us, self._tail
        return b"%b$%d\r\n%b\r\n$%d\r\n%b\r\n%b" % words


format_of: Final = lru_cache(_MOST_CACHED)(QueueFormat)


def _packed(words: list[bytes]) -> bytes:
    """Some words of a command."""
    return pack_command(words).partition(b"\r\n")[2]


def values_of(data: bytes) -> list[bytes | None]:
    """The values that come with a reservation."""
    values: list[bytes | None] = []
    while data:
        length, _, data = data.partition(b":")
        if length:
            size = int(length)
            values.append(data[:size])
            data = data[size:]
        else:
            values.append(None)
    return values
