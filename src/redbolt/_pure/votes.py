"""The result of a request, as its caller sees it."""

from __future__ import annotations

from redbolt._pure.request import Companions, Request
from redbolt._redis.quorum import OPEN, UNDECIDED

__all__ = ["Votes"]


class Votes:
    """The result of one request; see `redbolt._engine.Votes`."""

    def __init__(self, nodes: int, commands: bytes = b"", count: int = 0, least: int = 0) -> None:
        self.verdict = UNDECIDED
        self.token = b""
        self.asking = False
        self.started_ns = self.ended_ns = self.valid_until_ns = 0
        self._nodes = nodes
        self._request: Request | None = None
        self._along = (commands, count, least) if count else None

    def begin(self, request: Request) -> None:
        """Fill the votes by this request."""
        self._request = request
        request.asking = self.asking
        if self._along is not None:
            request.companions = Companions(*self._along, self._nodes)

    def replies(self) -> list[list[bytes | int | str | None]]:
        """Per node: the replies to the further commands."""
        companions = None if self._request is None else self._request.companions
        return [[] for _ in range(self._nodes)] if companions is None else companions.replies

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
        """A bit for each node that may have executed the command."""
        request = self._request
        return 0 if request is None else request.maybe_written | request.doubted

    def outcomes(self) -> list[tuple[int, str]]:
        """Per node: the vote, and the cause of a fault or the text of a reply."""
        answers = [None] * self._nodes if self._request is None else self._request.answers
        return [(OPEN, "") if answer is None else (answer[0], answer[2]) for answer in answers]
