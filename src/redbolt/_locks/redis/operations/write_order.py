"""Lets the calls of this process that write one token, such as extensions, run one at a time.

An engine queues a write behind another thread's unanswered write of the same token, and does not read its
reply; see rule 4 of `_redis.engine.contract`. A healthy node then counts as failed. Also, an extension is
computed from the result of the previous one.

The writers wait in order of arrival. No mutex is used, because a signal handler or a finalizer may run at any
point. A writer that cannot continue is *skipped*: the next one goes ahead, and both writes may be in flight.
A release never waits here. Its delete follows the write, and an extension never creates the token.

Calls that set the same TTL share a write. A call that finds such a writer still waiting does not join the
list: it *follows* that writer, and takes its outcome. If the writer leaves without one, its followers start
again.
"""

from __future__ import annotations

import threading
from copy import copy
from typing import TYPE_CHECKING, Final, cast

from redbolt._base import process
from redbolt._base.clock import NEVER, now_ns
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import Operation, Sender, Sleep, Wait, WakeEvent
from redbolt._redis.protocol.quorum import FAULT, UNDECIDED
from redbolt._redis.protocol.timeouts import EncodedTimeout, max_timeout_ns
from redbolt.errors import NodesUnavailable, SetupError

if TYPE_CHECKING:
    import weakref
    from asyncio import AbstractEventLoop

    from redbolt._locks.redis.lease.lease import Lease

__all__ = [
    "QUEUED_BEHIND",
    "Writer",
    "backoff_before_retry",
    "is_being_written",
    "run_in_order",
    "run_shared",
]

# What a writer passes to its followers: the result of its write, or the servers' failure.
type _SharedOutcome = bool | Votes | NodesUnavailable | SetupError

QUEUED_BEHIND: Final = "queued behind"
"""The cause reported if a request must wait for an earlier write, and another thread is reading that write's
reply.
"""

_MIN_BACKOFF_NS: Final = 1_000_000
_STUCK_WRITER_GRACE_NS: Final = (
    1_000_000_000  # how long a writer may exceed its timeouts before it is skipped
)
_LOOP_CHECK_INTERVAL_NS: Final = 100_000_000  # nothing signals that another event loop has stopped

# The writers, by the hash of their token. The lists are permanent, so that no thread joins a discarded one.
_writer_lists: Final[tuple[list[Writer], ...]] = tuple([] for _ in range(256))
# The writers that a call in their own thread, such as a signal handler, has skipped and still blocks.
_interrupted_writers: Final[set[Writer]] = set()


class Writer:
    """One call's entry in the list of a token's writers.

    Attributes:
        is_nested: whether this call blocks an earlier writer, as a signal handler does. That writer's reply
            is not read until this call returns.
    """

    __slots__ = (
        "_first_in_line_since_ns",
        "_followers",
        "_key",
        "_loop",
        "_outcome",
        "_pending_request",
        "_thread",
        "_timeout_ns",
        "_token",
        "_wake_event",
        "_write",
        "_writers",
        "is_nested",
    )

    def __init__(self, sender: Sender, key: bytes, token: bytes, node_timeout_ns: EncodedTimeout) -> None:
        self._key = key
        self._token = token
        self._writers = _writer_lists[hash(token) % len(_writer_lists)]
        # A writer waits for a renewal and then for its own reply.
        self._timeout_ns = 2 * max_timeout_ns(node_timeout_ns) + _STUCK_WRITER_GRACE_NS
        self._thread = threading.get_ident()  # looked up now, because gevent may have patched it
        # The list must not keep an event loop or its tasks alive.
        loop = getattr(sender, "loop", None)
        self._loop: weakref.ref[AbstractEventLoop] | None = None if loop is None else loop.ref
        self._wake_event: WakeEvent | None = None
        self._write: tuple[Lease, int, int] | None = None
        self._first_in_line_since_ns = 0
        self._pending_request: object = None  # None once the write may have been sent
        self._followers: list[WakeEvent] = []
        self._outcome: _SharedOutcome | None = None
        self.is_nested = False

    @property
    def is_skipped(self) -> bool:
        """Whether another writer has gone ahead since the last `wait`."""
        return self not in self._writers

    def join(self) -> bool:
        """Join the list. Return False if `wait` has to be called."""
        self._writers.append(self)
        return self._writers[0] is self

    def wait(self, sender: Sender, until_ns: int = NEVER) -> Operation[None]:
        """Wait until the earlier writers have left. At ``until_ns``, skip those that remain."""
        while True:
            process.check_process()
            if self.is_skipped:
                self._first_in_line_since_ns = 0
                _interrupted_writers.discard(self)
                self.is_nested |= any(map(self._blocks, _interrupted_writers.copy()))
                self._writers.append(self)

            ahead = self._writers_ahead()
            if not ahead:
                if not self.is_skipped:
                    self._pending_request = None
                    return
            elif self._wake_event is None:
                self._wake_event = sender.wake_event()  # look again, since a writer may have left meanwhile
            elif check_ns := self._skip_stuck(ahead, until_ns):
                yield Wait(self._wake_event, check_ns)

    def follow(self, sender: Sender, request: object) -> Operation[_SharedOutcome | None]:
        """Return the outcome of a waiting writer with an equal ``request``. If there is no such writer,
        return None, and let later calls follow this one.
        """
        while (leader := self._find_leader(request)) is not None:
            wake_event = sender.wake_event()
            leader._followers.append(wake_event)
            while leader._outcome is None and not leader.is_skipped:
                if check_ns := self._skip_stuck([*leader._writers_ahead(), leader], NEVER):
                    yield Wait(wake_event, check_ns)
                process.check_process()
            if leader._outcome is not None:
                return leader._outcome
        self._pending_request = request
        return None

    def _find_leader(self, request: object) -> Writer | None:
        process.check_process()
        for other in self._writers.copy():
            if other._token == self._token and other._key == self._key and other._pending_request == request:
                return other
        return None

    def lead[SharedT: bool | Votes](self, operation: Operation[SharedT]) -> Operation[SharedT]:
        """Run an operation, and keep its result or the servers' failure for the followers."""
        try:
            result = yield from operation
        except (NodesUnavailable, SetupError) as error:
            self._share(copy(error))  # the copy has no traceback, which would refer to this writer
            raise
        self._share(result)
        return result

    def _share(self, outcome: _SharedOutcome) -> None:
        # A write that overlaps another may fail for that reason alone.
        if not self.is_nested and not self.is_skipped:
            self._outcome = outcome

    def _writers_ahead(self) -> list[Writer]:
        ahead: list[Writer] = []
        for other in self._writers.copy():
            if other is self:
                return ahead
            if other._token == self._token and other._key == self._key:
                ahead.append(other)
        return []  # this writer has left, or was skipped

    def _skip_stuck(self, ahead: list[Writer], until_ns: int) -> int:
        """Skip a writer that cannot continue, and return 0. If there is none, return when to check again."""
        now = now_ns()
        first = ahead[0]
        first._first_in_line_since_ns = first._first_in_line_since_ns or now
        check_ns = min(until_ns, first._first_in_line_since_ns + first._timeout_ns)
        stuck = first if now >= check_ns else None
        for other in ahead:
            if self._loop is not None and other._loop is self._loop:
                continue
            if other._loop is not None and not _is_running(other._loop()):
                stuck = other
            elif other._thread == self._thread:
                stuck = other
                self.is_nested |= other is first
            elif other._loop is not None:
                check_ns = min(check_ns, now + _LOOP_CHECK_INTERVAL_NS)
        if stuck is None:
            return check_ns
        stuck._skip()
        if stuck is first and self.is_nested and self._blocks(stuck):
            _interrupted_writers.add(stuck)  # the handler may extend the lease again
        return 0

    def _blocks(self, other: Writer) -> bool:
        """Return whether another writer of the token cannot continue before this call returns."""
        shares_loop = self._loop is not None and other._loop is self._loop
        return other._token == self._token and other._thread == self._thread and not shares_loop

    def _skip(self) -> None:
        self._cap_validity()
        self.leave()
        self._cap_validity()  # the writer may have begun its write meanwhile
        if self._wake_event is not None:
            self._wake_event.wake()

    def begin_shortening(self, lease: Lease, started_ns: int, valid_until_ns: int) -> None:
        """Record that a write is about to shorten the lease. If it overlaps another write, the servers may
        execute them in any order, so it counts as unanswered.
        """
        self._write = lease, started_ns, valid_until_ns
        if self.is_nested or self.is_skipped:
            self._cap_validity()

    def _cap_validity(self) -> None:
        if self._write is None:
            return
        lease, started_ns, valid_until_ns = self._write
        lease._note_unanswered(started_ns, valid_until_ns)

    def backoff_if_queued(self, votes: Votes, began_ns: int, node_timeout_ns: EncodedTimeout) -> Sleep | None:
        """Return the backoff before retrying a write that failed because it was queued behind another, such
        as that of a cancelled task. Return None if a retry cannot help, or if the timeout has expired.
        """
        if votes.verdict != UNDECIDED or self.is_nested:
            return None
        spent_ns = now_ns() - began_ns
        left_ns = max_timeout_ns(node_timeout_ns) - spent_ns
        is_queued = any(vote == FAULT and text.startswith(QUEUED_BEHIND) for vote, text in votes.outcomes())
        return backoff_before_retry(spent_ns, left_ns) if is_queued and left_ns > 0 else None

    def leave(self) -> None:
        """Leave the list, and wake the followers and the next writer. Idempotent."""
        _interrupted_writers.discard(self)
        if self in self._writers:
            try:
                self._writers.remove(self)
            except ValueError:
                pass  # another thread has just skipped this writer
        for wake_event in self._followers:
            wake_event.wake()
        for other in self._writers.copy():
            if other._token == self._token and other._key == self._key:
                if other._wake_event is not None:
                    other._wake_event.wake()
                return


def _is_running(loop: AbstractEventLoop | None) -> bool:
    return loop is not None and loop.is_running()


def run_in_order[T](writer: Writer, operation: Operation[T]) -> Operation[T]:
    """Run an operation that calls ``writer.wait``, and let the next writer continue however it ends."""
    try:
        try:
            return (yield from operation)
        finally:
            writer.leave()
    except BaseException:
        writer.leave()  # a signal handler may have interrupted the first call
        raise


def run_shared[SharedT: bool | Votes](
    writer: Writer, sender: Sender, request: object, operation: Operation[SharedT]
) -> Operation[SharedT]:
    """Like `run_in_order`, but take the outcome of a call with an equal ``request`` whose write has not been
    sent yet. ``request`` must cover the TTL, the servers and every setting that affects the outcome.
    """
    outcome = yield from writer.follow(sender, request)
    if outcome is None:
        return (yield from run_in_order(writer, writer.lead(operation)))
    if isinstance(outcome, Exception):
        raise copy(outcome)
    return cast("SharedT", outcome)  # equal requests have the same type of result


def is_being_written(lease: Lease) -> bool:
    """Return whether a call is writing the lease's token, or is waiting to."""
    token = lease.value
    writers = _writer_lists[hash(token) % len(_writer_lists)]
    return bool(writers) and any(writer._token == token for writer in writers.copy())


def backoff_before_retry(spent_ns: int, left_ns: int) -> Sleep:
    """Return the backoff before a queued command is resent. It grows, because each retry queues a copy."""
    return Sleep(now_ns() + min(max(_MIN_BACKOFF_NS, spent_ns // 8), left_ns))


def _forget_writers() -> None:
    for writers in _writer_lists:
        writers.clear()
    _interrupted_writers.clear()


process.on_fork(_forget_writers)
