"""Who holds a lock: how a caller is named in its tokens, and how the names are read from the servers."""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Generator
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any

from redbolt._base.tokens import clean, read_label
from redbolt._engine.drivers import Sender, Step
from redbolt._engine.outcomes import unavailable_error
from redbolt._engine.redirected import ask_until_served
from redbolt._holders.states import HolderState
from redbolt._redis.commands import EXISTS
from redbolt._redis.packing import pack_command
from redbolt._redis.quorum import GRANTED, REFUSED, YES

if TYPE_CHECKING:
    from redbolt._lock.backend import LockState

__all__ = ["Holder", "find_holder", "is_library", "label_for", "label_of", "place_label"]

_SKIPPED = {"redbolt", "click", "contextlib", "asyncio", "threading", "concurrent", "functools"}
_NO_KEY = -2  # as PTTL says it


def label_of(state: HolderState) -> bytes:
    """The label for the tokens of a caller: its name, and the place in the code where it has first asked for
    the lock.
    """
    task: Any = getattr(state, "task", lambda: None)()
    caller = "" if task is None else task.get_name()
    if state.owner:
        caller = threading.current_thread().name
    state.label = place_label(caller)
    return state.label


def place_label(caller: str, depth: int = 1) -> bytes:
    """The label for a caller of this name, with the innermost place in the code that is not redbolt's. The
    search begins ``depth`` frames up.
    """
    frame = sys._getframe(depth)
    while is_library(frame.f_globals.get("__name__", "")) and frame.f_back is not None:
        frame = frame.f_back
    return label_for(caller, frame.f_code.co_filename, frame.f_lineno)


@lru_cache(1024)
def is_library(module: str) -> bool:
    """Whether the code of a module only passes on the user's call."""
    return module.partition(".")[0] in _SKIPPED


@lru_cache(1024)
def label_for(caller: str, file: str, line: int | None) -> bytes:
    """The label for a caller of this name at this place."""
    return b":%b:%b:%d" % (clean(caller, 24), clean(file.rpartition("/")[2], 40), line or 0)


@dataclass(frozen=True)
class Holder:
    """Who holds a lock, as far as the servers know.

    Attributes:
        token: the value that marks the holder on the servers; empty if the key has another type, for
            instance since somebody uses the name for another type of lock.
        host, pid: its host and process; None if another library or another kind of lock has made the token.
        caller: the name of the thread or task that has acquired the lock for this process.
        place: the file and line where it did.
        since: when, by the clock of its host.
        left: seconds until the lock ends if it is not renewed; None if it has no end.
    """

    token: bytes
    host: str | None = None
    pid: int | None = None
    caller: str | None = None
    place: str | None = None
    since: datetime | None = None
    left: float | None = None

    def __str__(self) -> str:
        ends = "without an end" if self.left is None else f"for {self.left:.3g} s more unless it is renewed"
        if not self.token:
            return f"a key of another type, {ends}"
        if self.host is None:
            return f"{self.token.decode(errors='backslashreplace')!r}, {ends}"
        text = f"process {self.pid} on {self.host}"
        if self.since is not None:
            text += (
                f" ({', '.join(filter(None, (self.caller, self.place)))}), since {self.since:%H:%M:%S} UTC"
            )
        return f"{text}, {ends}"


def find_holder(lock: LockState, engine: Sender) -> Generator[Step, Any, Holder | None]:
    """Ask the servers who holds a lock.

    Returns:
        The holder; None if the lock is free.

    Raises:
        NodesUnavailable, SetupError: too few nodes answered to decide.
        TypeError: several may hold this lock at once, and the servers do not know them.
    """
    query = lock.layout.holder_query
    if query is None:
        raise TypeError(f"the servers do not know who holds {lock.key!r}")
    words = tuple(lock.key if word is None else word for word in query)
    reads = partial(engine.votes, pack_command(words) + pack_command((b"PTTL", lock.key)), 2)
    votes = yield from ask_until_served(engine, lock.spec, (EXISTS, ()), reads)
    if votes.verdict == REFUSED:
        return None
    if votes.verdict != GRANTED:
        raise unavailable_error(engine, votes, lock.spec, "cannot tell who holds")
    found: list[tuple[bytes, int]] = []
    for (vote, _), replies in zip(votes.outcomes(), votes.replies(), strict=True):
        if vote == YES and len(replies) == 2 and isinstance(replies[1], int) and replies[1] != _NO_KEY:
            found.append((replies[0] if isinstance(replies[0], bytes) else b"", replies[1]))
    if not found:  # it was released between the two commands
        return None
    token = Counter(token for token, _ in found).most_common(1)[0][0]
    left_ms = min(left for other, left in found if other == token)
    left = None if left_ms < 0 else left_ms / 1000
    label = read_label(token)
    if label is None:
        host, pid = lock.layout.owner_of(token) or (None, None)
        return Holder(token, host, pid, left=left)
    since = datetime.fromtimestamp(label.since, UTC)
    return Holder(token, label.host, label.pid, label.caller or None, label.place, since, left)
