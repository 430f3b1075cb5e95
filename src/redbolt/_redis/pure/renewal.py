"""The renewal state of one lease, and the requests that the watchdog sends for it.

Holders never block on a mutex in this module. They set plain flags, and wait for the watchdog to finish if it
is processing the same lease. These methods are therefore safe to call anywhere, even in a signal handler or a
finalizer.

Counterparts: _core/data.pxd, _core/renewal.pxi, _core/renewal_requests.pxi.
"""

from __future__ import annotations

import sys
import threading
import time
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from redbolt._base import process
from redbolt._base.background import call_in_foreground
from redbolt._base.clock import NEVER, now_ns, on_offset
from redbolt._redis import engine as _engine
from redbolt._redis.engine.contract import HEARTBEAT_NS
from redbolt._redis.engine.settings import Grant, Settings
from redbolt._redis.protocol.quorum import (
    FAULT,
    GRANTED,
    WAITING,
    renewal_deadline_ns,
    renewal_due_ns,
    renewal_ttl_ms,
)
from redbolt._redis.protocol.timeouts import max_timeout_ns
from redbolt._redis.pure.connection import Connection
from redbolt._redis.pure.request import Request
from redbolt._redis.pure.resp import PREPARED, NodeResult, PreparedCommand
from redbolt._redis.pure.wake_event import WakeEvent
from redbolt._redis.pure.watchdog import WATCHDOG

if TYPE_CHECKING:
    from redbolt._redis.pure.renewal_scheduler import RenewalScheduler

__all__ = [
    "CANCELLED_FAULT",
    "VALID_UNTIL_NS",
    "FallbackRenewalRequest",
    "Renewal",
    "RenewalRequest",
    "RestoreRequest",
]

_MS: Final = 1_000_000
_MAX_SLACK_NS = 500_000_000
_POLL_INTERVAL_S = 0.00005

CANCELLED_FAULT: Final[NodeResult] = (FAULT, 0, "the renewal was given up")

_waiters: dict[WakeEvent, Renewal] = {}
"""Maps the wake event of each thread in `Renewal.wait` to the renewal that it waits on."""

# The fields of `Renewal.validity`.
_STARTED_NS: Final = 0
_LENGTH_MS: Final = 1
VALID_UNTIL_NS: Final = 2


class Renewal:
    """See `redbolt._redis.engine.Renewal`. The scheduler has only a weak reference to it."""

    # These defaults are class attributes, because most leases are released before any of them changes.
    paused = False
    lost = 0
    renewed = failed = 0
    failures = 0  # the number of consecutive failures
    retry_ns = 0  # time of the next try after a failure
    early_ns = NEVER  # when to renew ahead of the schedule, for a heartbeat or a sweep
    max_validity_ns = NEVER  # the upper bound on each renewal's validity; see `note_unanswered`
    is_renewing = False  # a renewal request is in flight and not decided yet
    open_requests = 0  # the number of requests that some node has not answered yet
    request: RenewalRequest | None = None  # the most recent request
    is_awaited = False  # a thread has called `wait`
    is_processing = False  # the watchdog is processing this lease
    # The sequence number of this lease's entry in the scheduler's heap, or 0 if it has none.
    heap_entry_id = 0
    slack_ns = 0  # how far ahead of its scheduled time the lease may be renewed

    def __init__(
        self,
        scheduler: RenewalScheduler,
        key: bytes,
        token: bytes,
        settings: Settings,
        grant: Grant,
        until_ns: int,
        wake_event: _engine.WakeEvent | None,
    ) -> None:
        self.scheduler = scheduler
        self.stopped = False
        self.generation = process.generation
        self.key = key
        self.token = token
        self.maybe_written = grant.maybe_written
        self.settings = settings
        self.lease_ms = settings.lease_ms
        self.until_ns = until_ns
        self.wake_event = wake_event
        # (start time, TTL, end of validity) is a single tuple, so that threads read and replace it
        # atomically.
        self.validity = grant.started_ns, self.lease_ms, grant.valid_until_ns
        # When the holder last gave the watchdog a validity or a later hold limit. It is set before either of
        # them, and read after. The votes of an acquire have the current time already.
        self.updated_ns: int = getattr(grant, "ended_ns", 0) or now_ns()
        self.ref: weakref.ref[Renewal] = weakref.ref(self, scheduler.on_lease_freed)
        hash(self.ref)  # cache the hash now, because it cannot be computed once the object is freed

    # ---- state ----

    @property
    def valid_until_ns(self) -> int:
        """The time until which the lease is valid, or 0 once the lease is lost."""
        process.check_process()
        return 0 if self.lost or self.generation != process.generation else self.validity[VALID_UNTIL_NS]

    @property
    def started_ns(self) -> int:
        """The time just before the command that last set the key's TTL."""
        return self.validity[_STARTED_NS]

    @property
    def length_ms(self) -> int:
        """The TTL that the key was last given."""
        return self.validity[_LENGTH_MS]

    @property
    def busy(self) -> bool:
        """Whether a renewal is under way that some node has not answered yet."""
        return self.open_requests > 0 and self.generation == process.generation

    @property
    def awaits_quorum(self) -> bool:
        """Whether a renewal is in flight and fewer than a quorum of nodes have answered it."""
        request = self.request
        return request is not None and self.busy and request.yes + request.no < request.quorum

    # ---- for the holder ----

    def stop(self) -> None:
        """Stop renewing the lease and reporting its loss."""
        if self.stopped and not self.is_processing:
            return
        self.stopped = True
        if self.is_awaited:
            self.wake_waiters()
        if self.generation != process.generation:
            return
        self.scheduler.unregister(self)
        if self.is_processing:
            self._wait_for_watchdog()

    def pause(self) -> None:
        """Suspend renewals until `resume` is called."""
        self.paused = True
        self._wait_for_watchdog()

    def resume(self) -> None:
        """Allow renewals again."""
        self.paused = False
        self.scheduler.reschedule(self)

    def note(self, started_ns: int, length_ms: int, valid_until_ns: int) -> None:
        """Record that the holder itself has set the key's TTL again."""
        now = now_ns()
        if self.lost or now >= self.validity[VALID_UNTIL_NS]:
            return
        self.updated_ns = now
        self.validity = (started_ns, length_ms, min(valid_until_ns, started_ns + self.max_validity_ns))
        self.failures = 0
        self.scheduler.reschedule(self)

    def shorten(self, valid_until_ns: int) -> None:
        """Shorten the lease so that it is valid only until ``valid_until_ns``. A later time is ignored."""
        started_ns, length_ms, known_ns = self.validity
        if valid_until_ns < known_ns:
            self.updated_ns = now_ns()
            self.validity = (started_ns, length_ms, valid_until_ns)
            self.scheduler.reschedule(self)

    def note_unanswered(self, max_validity_ns: int) -> None:
        """Limit the validity of later renewals to ``max_validity_ns`` after their start."""
        self.max_validity_ns = min(self.max_validity_ns, max_validity_ns)

    def bound(self, until_ns: int) -> None:
        """Set the time until which the lease may be held."""
        if until_ns > self.until_ns:
            self.updated_ns = now_ns()
        self.until_ns = until_ns
        self.scheduler.reschedule(self)

    def lose(self, reason: int) -> None:
        """Mark the lease as lost, and notify ``wake_event`` and the threads that are blocked in `wait`."""
        if not self.lost:
            self.lost = reason
        if self.wake_event is not None:
            call_in_foreground(self.wake_event.wake)
        if self.is_awaited:
            call_in_foreground(self.wake_waiters)

    def wait(self, until_ns: int, unless: Callable[[], bool]) -> bool:
        """Sleep until woken or until ``until_ns``. Return False immediately if nothing could wake the
        thread.
        """
        wake_event = WakeEvent()
        self.is_awaited = True
        try:
            _waiters[wake_event] = self  # register first, so that any later change ends the sleep
            if self.lost or self.stopped or self.generation != process.generation:
                return False
            if not unless():
                wake_event.wait(until_ns)
            return True
        finally:
            _waiters.pop(wake_event, None)

    def wake_waiters(self) -> None:
        """Wake all threads that are blocked in `wait`."""
        for wake_event, renewal in _waiters.copy().items():
            if renewal is self:
                wake_event.wake()

    def _wait_for_watchdog(self) -> None:
        """Wait until the watchdog has finished processing this lease. It then leaves the lease alone, because
        the caller has set ``stopped`` or ``paused``.
        """
        while (
            self.is_processing
            and self.generation == process.generation
            and threading.get_ident() != WATCHDOG.ident  # a finalizer may run in the watchdog thread
            and not sys.is_finalizing()  # the watchdog no longer runs during shutdown
        ):
            time.sleep(_POLL_INTERVAL_S)

    # ---- for the watchdog ----

    @property
    def node_timeout_ns(self) -> int:
        """How long a node may take to answer a renewal."""
        return max_timeout_ns(self.settings.node_timeout_ns)

    @property
    def restore(self) -> PreparedCommand | None:
        """The command that writes the token again on a node that has lost it, if any."""
        return None if self.settings.restore is None else PREPARED[self.settings.restore.index]

    def effective_lease_ms(self, validity: tuple[int, int, int]) -> int:
        """Return the lease length on which the schedule for ``validity`` is based.

        It is at most twice the validity that was left when the watchdog got it. So however short that is, a
        renewal is due within its first third, and has until its last quarter.
        """
        started_ns, _, until_ns = validity
        available_ns = until_ns - max(started_ns, self.updated_ns)
        return min(self.lease_ms, 2 * max(0, available_ns) // _MS)

    def renewal_deadline_ns(self) -> int:
        """Return the time at which the lease is declared lost, unless it is extended first."""
        if self.settings.renew is None:
            return self.validity[VALID_UNTIL_NS]
        validity = self.validity  # read once, because the holder may replace it
        lease_ms = self.effective_lease_ms(validity)
        return renewal_deadline_ns(validity[VALID_UNTIL_NS], lease_ms, self.node_timeout_ns)

    def max_slack_ns(self) -> int:
        """Return how far a renewal may be moved from its due time, to join a batch or wait for a backlog."""
        return min(_MAX_SLACK_NS, self.effective_lease_ms(self.validity) * _MS // 20)

    def would_extend(self, now: int) -> bool:
        """Return whether a renewal would extend the validity."""
        ttl_ms = renewal_ttl_ms(now, self.lease_ms, self.settings.drift_ns, self.until_ns)
        end_ns = min(now + ttl_ms * _MS - self.settings.drift_ns, now + self.max_validity_ns)
        return ttl_ms > 0 and end_ns >= self.validity[VALID_UNTIL_NS] + _MS

    def extendable_from_ns(self) -> int:
        """Return the earliest time at which a renewal would extend the validity, or NEVER if the validity
        already reaches `until_ns`.
        """
        until_ns = self.validity[VALID_UNTIL_NS]
        if self.until_ns < until_ns + 2 * _MS:
            return NEVER
        return until_ns + _MS - min(self.max_validity_ns, self.lease_ms * _MS - self.settings.drift_ns)

    @property
    def last_sent_ns(self) -> int:
        """When the key's TTL was last set, or a renewal was last tried."""
        return self.started_ns if self.request is None else max(self.started_ns, self.request.started_ns)

    def can_restore(self, now: int) -> bool:
        """Return whether an early renewal could soon restore the token on a node that has lost it."""
        has_commands = self.settings.renew is not None and self.settings.restore is not None
        return has_commands and self.extendable_from_ns() <= now + HEARTBEAT_NS

    def can_be_heartbeat(self, now: int) -> bool:
        """Return whether the lease can be renewed now, to test the connections."""
        if self.paused or self.busy:
            return False
        return self.started_ns + HEARTBEAT_NS <= now and self.can_restore(now)

    def due_ns(self) -> int:
        """Return when to renew the lease. Renew early if the validity ends before the key expires. Also renew
        early if some nodes did not get the token, because the first renewal writes it to them.
        """
        started_ns, length_ms, until_ns = validity = self.validity
        ends_ns = started_ns + length_ms * _MS
        latest_ns = until_ns - self.effective_lease_ms(validity) * _MS // 3
        guaranteed_ns = until_ns + self.settings.drift_ns * max(length_ms, self.lease_ms) // self.lease_ms
        if guaranteed_ns < ends_ns:  # the TTL does not matter then; ``max_hold`` can make it due at once
            due_ns = min(latest_ns, started_ns + (guaranteed_ns - started_ns) // 3)
        else:
            due_ns = min(latest_ns, renewal_due_ns(ends_ns, self.lease_ms))
        if not self.renewed and ~self.maybe_written & self.scheduler.all_nodes:
            due_ns = min(due_ns, started_ns + self.lease_ms * _MS // 30)
        return min(due_ns, self.early_ns)


class RenewalRequest(Request):
    """One renewal, sent to all nodes."""

    accepts_votes = True

    def __init__(self, renewal: Renewal, prepared: PreparedCommand, now: int, nodes: int) -> None:
        length_ms = renewal_ttl_ms(now, renewal.lease_ms, renewal.settings.drift_ns, renewal.until_ns)
        arguments = (renewal.key, renewal.token, b"%d" % length_ms)
        super().__init__(prepared, arguments, renewal.node_timeout_ns, now + length_ms * _MS, nodes)
        self.scheduler = renewal.scheduler
        self.ref = renewal.ref
        self.quorum = renewal.settings.quorum
        self.started_ns = now
        self.begun_ns = renewal.scheduler.begun_ns
        self.due_ns = now + renewal.node_timeout_ns
        self.deadline_ns = min(self.due_ns, renewal.renewal_deadline_ns())
        self.length_ms = length_ms
        self.verdict = WAITING
        self.has_sent_fallback = False  # some node may execute a command that can lower the TTL
        self.restored = 0  # bitmask of the nodes on which restoring the lost token was attempted
        self.has_new_votes = False  # the request is in `RenewalScheduler.answered`
        self.closed = False  # all nodes have answered or timed out

    def count_vote(self, index: int, result: NodeResult) -> None:
        """Count a vote, and have the scheduler evaluate the request."""
        if self.results[index] is None:
            super().count_vote(index, result)
            if not self.has_new_votes:
                self.has_new_votes = True
                self.scheduler.answered.append(self)

    def allow_time_for_wait(self, until_ns: int) -> None:
        """Move the deadline, so that a WAIT can end. The lease's own deadline stays."""
        renewal = self.ref()
        if renewal is not None:
            self.deadline_ns = max(self.deadline_ns, min(until_ns, renewal.renewal_deadline_ns()))

    def resend_after_reconnect(self, conn: Connection) -> None:
        """Resend the renewal on the node's next connection, because this one reached the wrong server."""
        self.forget_confirmations(conn.node.index)
        self.scheduler.resend_after_reconnect(self, conn.node.index)

    def resend_as_variant(self, conn: Connection, variant: int) -> None:
        """Resend the renewal as command variant ``variant``, because the node rejected the
        previous variant.
        """
        if not self.scheduler.resend_as_variant(self, conn, variant, self.deadline_ns):
            self.count_vote(conn.node.index, CANCELLED_FAULT)

    def resend_without_script(self, conn: Connection) -> bool:
        """Send the renewal's fallback command, if it has one, and return whether it has."""
        if self.command.fallback < 0:
            return False
        fallback = FallbackRenewalRequest(self)
        with conn.lock:
            fallback.resend_as_variant(conn, conn.node.variants[self.command.fallback])
        return True


class FallbackRenewalRequest(Request):
    """Stands for a renewal on one node that has refused its script. The reply is that node's vote."""

    accepts_votes = True

    def __init__(self, original: RenewalRequest) -> None:
        prepared = PREPARED[original.command.fallback]
        super().__init__(prepared, original.arguments, original.node_timeout_ns, original.expires_ns, 0)
        self._original = original
        self.ref = original.ref
        self.begun_ns = original.begun_ns
        self.due_ns = original.due_ns

    def count_vote(self, index: int, result: NodeResult) -> None:
        """Count the vote for the renewal."""
        self._original.count_vote(index, result)

    def resend_after_reconnect(self, conn: Connection) -> None:
        """Resend the renewal on the node's next connection, because this one reached the wrong server."""
        self._original.resend_after_reconnect(conn)

    def resend_as_variant(self, conn: Connection, variant: int) -> None:
        """Send the fallback command as ``variant``, unless the renewal has ended."""
        original = self._original
        is_wanted = original.verdict in (WAITING, GRANTED)
        if is_wanted and original.scheduler.resend_as_variant(self, conn, variant, original.deadline_ns):
            original.has_sent_fallback = True
        else:
            self.count_vote(conn.node.index, CANCELLED_FAULT)


class RestoreRequest(Request):
    """Restores the token on one node. Nothing waits for the reply."""

    accepts_votes = True

    def __init__(self, renewal: Renewal, prepared: PreparedCommand, now: int, ttl_ms: int) -> None:
        arguments = (renewal.key, renewal.token, b"%d" % ttl_ms)
        super().__init__(prepared, arguments, renewal.node_timeout_ns, now + ttl_ms * _MS, 0)
        self.scheduler = renewal.scheduler
        self.ref = renewal.ref
        self.due_ns = now + renewal.node_timeout_ns

    def count_vote(self, index: int, result: NodeResult) -> None:
        """Ignore the reply, because restoring a token does not count toward the quorum."""

    def resend_after_reconnect(self, conn: Connection) -> None:
        """Do nothing: the next renewal restores the token."""

    def resend_as_variant(self, conn: Connection, variant: int) -> None:
        """Resend the command as ``variant``, because the node rejected the previous variant."""
        self.scheduler.resend_as_variant(self, conn, variant, self.due_ns)


def _wake_all_waiters(offset_ns: int = 0) -> None:
    """Wake all threads in `Renewal.wait` to recheck their leases after a clock change or a fork."""
    for wake_event in _waiters.copy():
        wake_event.wake()


def _after_fork() -> None:
    _wake_all_waiters()  # a signal handler may have forked during a wait
    _waiters.clear()


on_offset(_wake_all_waiters)
process.on_fork(_after_fork)
