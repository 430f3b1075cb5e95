"""A proxy that edits the Lua scripts that it forwards, to imitate another server."""

from __future__ import annotations

import hashlib
import re
import socket

from .clients import HasAddress
from .middlebox import Middlebox
from .resp import command, parse_command

__all__ = ["FORBIDDEN_INFO", "InfoEditor", "ScriptEditor"]

FORBIDDEN_INFO = "{err = 'ERR This Redis command is not allowed from script'}"
"""What a script gets for INFO on Redis Cloud."""


class ScriptEditor(Middlebox):
    """Edits the scripts that match a pattern. ``EVALSHA`` stays ``EVALSHA``, so a client takes the same paths
    as without the proxy.

    Args:
        replacement: replaces each match. It is a template, as for `re.sub`.
        prelude: is put before an edited script.
    """

    def __init__(self, target: HasAddress, pattern: bytes, replacement: bytes, prelude: bytes = b"") -> None:
        self._pattern = re.compile(pattern)
        self._replacement = replacement
        self._prelude = prelude
        self._edited_digests: dict[bytes, bytes] = {}
        self._unparsed: dict[socket.socket, bytes] = {}
        super().__init__(target)

    def _extra_arguments(self) -> tuple[int, ...]:
        """Return what an edited script gets after its own arguments."""
        return ()

    def _rewrite_request(self, client: socket.socket, data: bytes) -> bytes:
        rest = self._unparsed.get(client, b"") + data
        commands = []
        while found := parse_command(rest):
            argv, length = found
            commands.append(command(*self._edited(argv)))
            rest = rest[length:]

        self._unparsed[client] = rest
        return b"".join(commands)

    def _edited(self, argv: tuple[bytes, ...]) -> tuple[bytes | int, ...]:
        name = argv[0].upper()
        if name == b"EVAL" and self._pattern.search(argv[1]):
            script = self._prelude + self._pattern.sub(self._replacement, argv[1])
            self._edited_digests[_digest(argv[1])] = _digest(script)
        elif name == b"EVALSHA" and argv[1] in self._edited_digests:
            script = self._edited_digests[argv[1]]
        else:
            return argv
        return name, script, *argv[2:], *self._extra_arguments()


class InfoEditor(ScriptEditor):
    """Changes what the checks for data loss read from INFO. A plain INFO is forwarded as it is.

    Args:
        reply: a Lua expression, in which ``info`` is the server's own reply.
    """

    def __init__(self, target: HasAddress, reply: str) -> None:
        prelude = b"local function edited(info) return %b end\n" % reply.encode()
        super().__init__(target, rb"redis\.pcall\('info', section\)", rb"edited(\g<0>)", prelude)


def _digest(script: bytes) -> bytes:
    return hashlib.sha1(script, usedforsecurity=False).hexdigest().encode()
