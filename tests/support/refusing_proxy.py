"""A proxy that makes the server refuse one request, and records what the client sends."""

from __future__ import annotations

from .middlebox import Middlebox
from .resp import command, parse_command

READONLY = "READONLY You can't write against a read only replica."
NOSCRIPT = "NOSCRIPT No matching script."
UNKNOWN_COMMAND = "ERR unknown command"

_WRITES = (b"SET", b"DELIFEQ", b"DELEX", b"EVALSHA")


class RefusingProxy(Middlebox):
    """Refuses one write on demand, and simulates replicas by choosing the reply to WAIT.

    Attributes:
        confirming: how many replicas confirm a write.
        refused: the command that was refused, and its pipelined commands.
        later: the commands that have arrived since.
    """

    def __init__(self, target):
        self.confirming = 1
        self.refused = []
        self.later = []
        self._error = None
        self._confirming_later = 1
        self._unparsed = {}
        super().__init__(target)

    def refuse(self, error, confirming_later=1):
        """Answer the next write with an error, without executing it. Its pipelined commands are executed."""
        self._confirming_later = confirming_later
        self._error = error

    def _rewrite_request(self, client, data):
        commands = self._parse(client, data)
        if self.refused:
            self.later += commands
            self.confirming = self._confirming_later
        return b"".join(self._edit(commands[index:]) for index in range(len(commands)))

    def _parse(self, client, data):
        rest = self._unparsed.get(client, b"") + data
        commands = []
        while found := parse_command(rest):
            commands.append(found[0])
            rest = rest[found[1] :]
        self._unparsed[client] = rest
        return commands

    def _edit(self, commands):
        """Return the bytes to forward for the first of these commands."""
        first = commands[0]
        if first[0] == b"WAIT":
            return command("EVAL", f"return {self.confirming}", 0)
        if self._error is None or first[0] not in _WRITES:
            return command(*first)

        error = self._error
        self._error = None
        self.refused = commands
        return command("EVAL", "return {err = ARGV[1]}", 0, error)
