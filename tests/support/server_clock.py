"""A proxy that makes Lua scripts read a clock that the test controls."""

from __future__ import annotations

import hashlib
import re
import socket

from .clients import HasAddress
from .middlebox import Middlebox
from .resp import command, parse_command

__all__ = ["ServerClock"]

_TIME = re.compile(rb"(redis\.)?p?call\('time'\)")
_READ_CLOCK = b"local test_clock = {table.remove(ARGV), table.remove(ARGV)}\n"


class ServerClock(Middlebox):
    """Makes forwarded scripts read ``ms`` instead of ``TIME``. Keys still expire by the real clock.

    It edits the text of such a script, and gives it the time as its last two arguments. ``EVALSHA`` stays
    ``EVALSHA``, so a client takes the same paths as without the proxy.

    Attributes:
        ms: the time, in milliseconds since 1970.
    """

    def __init__(self, target: HasAddress) -> None:
        self.ms = 1_800_000_000_000
        self._edited_digests: dict[bytes, bytes] = {}
        self._unparsed: dict[socket.socket, bytes] = {}
        super().__init__(target)

    def _rewrite_request(self, client: socket.socket, data: bytes) -> bytes:
        rest = self._unparsed.get(client, b"") + data
        commands = []
        while found := parse_command(rest):
            argv, length = found
            commands.append(command(*self._with_clock(argv)))
            rest = rest[length:]

        self._unparsed[client] = rest
        return b"".join(commands)

    def _with_clock(self, argv: tuple[bytes, ...]) -> tuple[bytes | int, ...]:
        name = argv[0].upper()
        if name == b"EVAL" and _TIME.search(argv[1]):
            script = _READ_CLOCK + _TIME.sub(b"test_clock", argv[1])
            self._edited_digests[_digest(argv[1])] = _digest(script)
        elif name == b"EVALSHA" and argv[1] in self._edited_digests:
            script = self._edited_digests[argv[1]]
        else:
            return argv

        seconds, milliseconds = divmod(self.ms, 1000)
        return name, script, *argv[2:], 1000 * milliseconds, seconds


def _digest(script: bytes) -> bytes:
    return hashlib.sha1(script, usedforsecurity=False).hexdigest().encode()
