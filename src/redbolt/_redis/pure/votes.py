"""The result of a request, as its caller sees it.

Counterparts: _core/votes.pxi.
"""

from __future__ import annotations

from redbolt._redis.protocol.quorum import OPEN, UNDECIDED
from redbolt._redis.pure.request import PipelinedCommands, Request
from redbolt._redis.pure.resp import RESULT_TEXT, RESULT_VOTE

__all__ = ["Votes"]


class Votes:
    """The result of one request; see `redbolt._redis.engine.Votes`."""

    # These defaults are class attributes, because most requests never change them. The interpreter is slow to
    # set an attribute that has such a default, so the others are in `__init__`.
    pipelined: tuple[bytes, int] | None = None  # (packed commands, number of commands)
    sends_asking = awaits_all = False
    blocking_command = b""
    max_grace_ns = 0
    _awaits_replicas: bool | None = None

    def __init__(self, nodes: int) -> None:
        self.nodes = nodes
        self.verdict = UNDECIDED
        self.token = b""
        self.started_ns = self.ended_ns = self.valid_until_ns = 0
        self._request: Request | None = None

    def begin(self, request: Request) -> None:
        """Attach the request whose result this object reports."""
        self._request = request
        request.sends_asking = self.sends_asking
        if self.awaits_all:
            request.awaits_all = True
            request.max_grace_ns = self.max_grace_ns
        if self.blocking_command:
            request.blocking_command = self.blocking_command
        if self.pipelined is not None:
            request.pipelined = PipelinedCommands(*self.pipelined, self.nodes)
        if self._awaits_replicas is not None:
            request.awaits_replicas = self._awaits_replicas

    def await_replicas(self, is_wanted: bool) -> None:
        """Decide whether the yes waits for the node's replicas, instead of leaving that to the command."""
        self._awaits_replicas = is_wanted

    def replies(self) -> list[list[bytes | int | str | None]]:
        """Return each node's replies to the pipelined commands."""
        pipelined = None if self._request is None else self._request.pipelined
        return [[] for _ in range(self.nodes)] if pipelined is None else pipelined.replies

    @property
    def yes(self) -> int:
        """How many nodes said yes."""
        return 0 if self._request is None else self._request.yes

    @property
    def no(self) -> int:
        """How many nodes said no."""
        return 0 if self._request is None else self._request.no

    @property
    def deleted(self) -> int:
        """How many nodes have deleted a token."""
        return 0 if self._request is None else self._request.deleted

    @property
    def maybe_written(self) -> int:
        """Bitmask of the nodes that may have executed the command."""
        request = self._request
        return 0 if request is None else request.maybe_written | request.maybe_executed

    def outcomes(self) -> list[tuple[int, str]]:
        """Return each node's vote, paired with its error message or the text of its reply."""
        results = [None] * self.nodes if self._request is None else self._request.results
        return [
            (OPEN, "") if result is None else (result[RESULT_VOTE], result[RESULT_TEXT]) for result in results
        ]
