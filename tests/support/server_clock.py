"""A proxy behind which scripts read a clock that the test moves."""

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
    """Has the scripts that pass it read ``ms`` in place of ``TIME``. Keys still expire by the real clock.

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

    def _for_server(self, client: socket.socket, data: bytes) -> bytes:
        rest = self._unparsed.get(client, b"") + data
        commands = []
        while found := parse_command(rest):
            words, length = found
            commands.append(command(*self._with_clock(words)))
            rest = rest[length:]

        self._unparsed[client] = rest
        return b"".join(commands)

    def _with_clock(self, words: tuple[bytes, ...]) -> tuple[bytes | int, ...]:
        name = words[0].upper()
        if name == b"EVAL" and _TIME.search(words[1]):
            script = _READ_CLOCK + _TIME.sub(b"test_clock", words[1])
            self._edited_digests[_digest(words[1])] = _digest(script)
        elif name == b"EVALSHA" and words[1] in self._edited_digests:
            script = self._edited_digests[words[1]]
        else:
            return words

        seconds, milliseconds = divmod(self.ms, 1000)
        return name, script, *words[2:], 1000 * milliseconds, seconds


def _digest(script: bytes) -> bytes:
    return hashlib.sha1(script, usedforsecurity=False).hexdigest().encode()
