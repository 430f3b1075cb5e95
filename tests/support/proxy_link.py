"""One connection through a ``FaultProxy``: its queued data, and which reply belongs to which command."""

from __future__ import annotations

import socket
from collections import deque
from dataclasses import dataclass, field
from enum import Enum
from typing import Literal

from .resp import ProtocolError, parse_command, reply_length


class StreamEvent(Enum):
    """A connection event that is queued in order with the forwarded bytes."""

    END = "the sender has finished"
    RESET = "the connection is reset"


@dataclass
class Flow:
    """One direction: the data that was read but not forwarded yet, each part with the time when it is due."""

    direction: Literal["up", "down"]
    source: socket.socket
    sink: socket.socket
    queue: deque[tuple[float, bytes | StreamEvent]] = field(default_factory=deque)
    unparsed: bytes = b""  # an incomplete command or reply
    not_before: float = 0.0
    finished: bool = False


@dataclass
class ReplyFault:
    """A fault for the next reply (to ``command``, if given): only ``keep`` bytes are forwarded, and ``then``
    says what happens to the connection.
    """

    command: str | None
    keep: int
    then: Literal["silence", "reset", "pass"]
    after: int = 0  # number of matching replies that pass first
    containing: bytes = b""  # only a reply with these bytes matches
    replacement: bytes = b""  # what the client receives instead of the reply


class Link:
    """A client and a server, and the flow in each direction."""

    def __init__(self, client: socket.socket, server: socket.socket) -> None:
        self.client, self.server = client, server
        self.up = Flow("up", client, server)
        self.down = Flow("down", server, client)
        self.open = True
        self.drops_replies = False  # a reply was lost, so all later replies are dropped too
        self.lossy = False  # bytes from the middle of a stream are missing
        self._awaiting: deque[str] = deque()  # names of the commands that have no reply yet
        self._opaque = False  # the data is not RESP, and is forwarded unchanged

    def record_commands(self, data: bytes) -> None:
        """Record the names of the commands that the client sent."""
        if self._opaque:
            return
        self.up.unparsed += data
        try:
            while (found := parse_command(self.up.unparsed)) is not None:
                argv, length = found
                self.up.unparsed = self.up.unparsed[length:]
                self._awaiting.append(argv[0].decode(errors="replace").upper() if argv else "")
        except ProtocolError:
            self._opaque = True

    def take_replies(self, data: bytes) -> list[tuple[str | None, bytes]]:
        """Split the data from the server into complete replies, each with the name of its command.

        The name is None for a push, and for bytes that are not RESP.
        """
        pending = self.down.unparsed + data
        replies: list[tuple[str | None, bytes]] = []
        try:
            while not self._opaque and (length := reply_length(pending)) is not None:
                reply, pending = pending[:length], pending[length:]
                command = None
                if not reply.startswith(b">"):
                    command = self._awaiting.popleft() if self._awaiting else ""
                replies.append((command, reply))
        except ProtocolError:
            self._opaque = True
        if self._opaque and pending:
            replies.append((None, pending))
            pending = b""
        self.down.unparsed = pending
        return replies
