"""Record the commands that a server runs."""

from __future__ import annotations

import re

from .clients import Client, HasAddress, raw
from .resp import OK


def _counts_replicas(argv: tuple[str, ...]) -> bool:
    """Whether this is part of the count of the replicas, which joins whatever write is sent once a second."""
    is_script = argv[0] == "EVAL" and "'replication'" in argv[1]
    return is_script or argv in ((".INFO", "replication"), (".WAIT", "0", "0"))


class Monitor:
    """Records the commands that a server runs, including those that scripts call."""

    def __init__(self, node: HasAddress) -> None:
        self._node = node
        self._client = Client(node)
        reply = self._client.ask("MONITOR")
        assert reply.startswith(OK)
        self._buffer = reply[len(OK) :]

    def __enter__(self) -> Monitor:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def seen(self) -> list[tuple[str, ...]]:
        """The commands since the last call, with names in capitals. A dot before the name marks a command
        that a script called.
        """
        return [argv for _, argv in self.log()]

    def log(self) -> list[tuple[float, tuple[str, ...]]]:
        """Like `seen`, but with the wall clock time at which each command ran."""
        raw(self._node, "ECHO", "end of this look")
        while b'"end of this look"' not in self._buffer:
            more = self._client.read()
            assert more, "the server has hung up"
            self._buffer += more
        *lines, self._buffer = self._buffer.split(b"\r\n")
        commands = []
        for line in lines:
            is_from_script = b" lua]" in line.partition(b'"')[0]
            name, *arguments = re.findall(r'"((?:[^"\\]|\\.)*)"', line.decode())
            commands.append(
                (float(line.split()[0].lstrip(b"+")), ("." * is_from_script + name.upper(), *arguments))
            )
        return [(at, argv) for at, argv in commands if argv[0] != "ECHO" and not _counts_replicas(argv)]

    def close(self) -> None:
        self._client.__exit__()
