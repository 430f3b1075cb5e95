"""Change notifications for the first waiter of a queue, and when to try because of them.

An acquire attempt and the tracking of the key go out in one write: a PTTL follows the attempt. With CLIENT
TRACKING on, the node reports the next change of the key that was read. The change may be a release or a
renewal. The waiter answers the first notification with an attempt. If that is refused, it answers later ones
with another PTTL, which tracks the key again and costs the holder's node one command per renewal. After a
notification that did not lead to the lock there is a minimum gap, so that notifications cannot cause a storm
of commands.

The first in the queue on the server answers every notification with an attempt on all nodes. No other waiter
competes with it, and a query would come too late against a holder that acquires again at once. After one
refusal, such a holder joins the queue.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, Final

from redbolt._base import process
from redbolt._base.clock import NEVER, now_ns
from redbolt._engine import (
    HUNG_UP,
    KEY_CHANGED,
    NODE_READY,
    TRACKING_LOST,
    TTL_REPORTED,
    AttemptArguments,
    Event,
    Votes,
)
from redbolt._engine.drivers import Listen, LockSpec, OpenTracker, Sender, Step, Tracker
from redbolt._redis.quorum import GRANTED, REFUSED
from redbolt._waiting.queue import JUST_NS, RACE_NS, Queue, Waiting
from redbolt._waiting.server_queue import why_no_queue
from redbolt._waiting.waiter import Waiter
from redbolt.errors import quoted
from redbolt.retry import jitter

__all__ = ["METHODS", "Notifications"]

METHODS: Final = ("queue", "tracking", "channel", "polling")
_GAP_NS: Final = 2_000_000  # minimum gap between a fruitless notification and the response to the next one
_GAPS: Final = 18  # with many competitors the gap is the usual wait divided by this
_MOST_GAP_NS: Final = 10_000_000
_LEAST_GAP_NS: Final = 500_000  # lower limit of the gap, after a longer wait than usual
_YIELD_S: Final = 800e-6  # a process that has just released lets others go first for this long
_EVEN_S: Final = 400e-6  # processes notified together try within this time, in random order
_AGE_S: Final = 0.01  # the random delay shrinks if the last release is longer ago than this
_EVERY: Final = 4  # without known competitors, every 4th release lets others go first
_RENEWS_NS: Final = 60_000_000_000  # after a renewal, further changes count as renewals for this long
_ENDLESS_NS: Final = 5_000_000_000  # how often a key without a TTL is checked
_LOST_S: Final = 0.002  # upper limit of the pause after a lost connection; doubles with each loss
_HUNG_UP_NS: Final = 1_000_000_000  # a method is tried again so long after a hang-up
_ABSENT_NS: Final = 1_000_000  # the pause after the second absence of a key is twice this; doubles with each
_ENDED_NS: Final = 1_000_000  # PTTL is in whole milliseconds: the key may live this much longer


class Notifications:
    """Receives notifications for one waiter. With several nodes it tracks the key on the node that is asked
    first, and on a second one in case the first does not respond.
    """

    def __init__(
        self,
        engine: Sender,
        spec: LockSpec,
        queue: Queue,
        waiter: Waiter,
        waiting: str | None,
        open_tracker: OpenTracker,
    ) -> None:
        self._engine = engine
        self._open_tracker = open_tracker
        self._spec = spec
        self._queue = queue
        self._waiter = waiter
        self._forced = waiting is not None
        self._needs_queue = waiting == "queue"
        if waiting is not None:
            self._methods = ["tracking" if self._needs_queue else waiting]  # as the first in the queue does
            if waiting == "polling":  # the other methods set this when they start
                queue.method = Waiting(waiting, "it was asked for")
        else:
            self._methods = self._best_ways()
        self._nodes = len(engine.nodes)
        self._mark = engine.key_id(spec.key)
        self._channel_id = engine.key_id(spec.channel) if spec.channel else 0
        self._tracker: Tracker | None = None
        self._generation = 0  # the process generation that opened the tracker
        self._listens_to_all = False
        self._without_method = 0  # bit mask of nodes that do not support the method
        self._all_methods_ns = NEVER  # when the dropped methods are tried again
        self._skipped = 0  # nodes that were asked first and gave no answer
        self._tracked = 0  # nodes that track the key
        self._requested = 0  # nodes whose reply to a tracking request is pending
        self._lost_since_request = 0  # connection lost since the request: its reply may be outdated
        self._ttl_ends_ns: dict[int, int] = {}  # by node: when the key expires
        self._checked = 0  # nodes whose TTL was queried because of a change
        self._track_again_ns = 0
        self._not_yet = 0  # nodes not to track before `_track_again_ns`
        self._in_vain_ns = -NEVER  # when a notification last did not lead to the lock
        self._was_notified = False
        self._losses = 0
        self._has_reported = False  # whether a node has reported anything by the current method
        self._absences = 0  # how often in a row there was no key, and an attempt was refused all the same
        self._was_undecided = False  # whether the last attempt found no quorum
        self.leads_queue = False  # whether the waiter is the first in the queue on the server
        self.doubts_first_node = False  # whether all nodes should be checked
        self.may_have_missed = False  # whether a change may have been missed after the method failed

    # ---- methods ----

    def listens(self) -> bool:
        """Whether notifications are used, not polling."""
        return self._methods[0] != "polling"

    def _best_ways(self) -> list[str]:
        if self._spec.methods:
            return list(self._spec.methods)
        return [method for method in METHODS[1:] if method != "channel" or self._spec.channel]

    def fails(self) -> bool:
        """Whether tracking fails repeatedly, or no node can report changes. The waiter then has to poll with
        attempts.
        """
        return self._losses > 1 or not self._wanted()

    def _drop_method(self, index: int) -> None:
        """Note that a node does not support the current method.

        Raises:
            SetupError: no node supports it, and the caller asked for this method.
        """
        self._without_method |= 1 << index
        if self._without_method != (1 << self._nodes) - 1:
            return
        self.may_have_missed, self._has_reported = self._has_reported, False
        node = self._engine.nodes[index]
        method = self._methods.pop(0)
        reason = f"{node.address} does not know or permit waiting by {method}"
        if not self._methods:
            self._methods.append("polling")
        self._queue.method = Waiting(self._methods[0], reason)
        self._without_method = 0
        self.close()
        if self._forced:
            key = self._spec.key
            raise self._spec.errors.SetupError(
                f"cannot wait for {quoted(key)}: {reason}", key, {node.address: reason}
            )

    def close(self) -> None:
        """Stop tracking. May be called again."""
        tracker, self._tracker, self._waiter.tracker = self._tracker, None, None
        self._tracked = self._requested = 0
        if tracker is not None and self._generation == process.generation:
            tracker.close()

    def _open(self) -> Tracker:
        tracker = self._tracker
        if tracker is None:
            method = self._methods[0]
            self._generation = process.generation
            tracker = self._tracker = self._open_tracker(method == "tracking", self._waiter.wake_event)
            self._waiter.tracker = tracker
            if self._spec.has_queue and (why := why_no_queue(self._queue, self._spec.key)):
                self._queue.method = Waiting(method, f"there is no queue on the server: {why}")
                if self._needs_queue:
                    key = self._spec.key
                    raise self._spec.errors.SetupError(
                        f"cannot wait for {quoted(key)}: {self._queue.method.reason}", key, {}
                    )
            elif self._queue.method != method or self._queue.method.reason == "not waited yet":
                reason = "it was asked for" if self._forced else "the best that there is"
                self._queue.method = Waiting(method, reason)
        return tracker

    # ---- on many nodes ----

    def first_node(self) -> int:
        """The node to ask before the others; negative: ask all at once."""
        if self._nodes == 1 or self._listens_to_all:
            return -1
        unreachable = self._engine.unavailable() | self._skipped | self._stuck()
        if unreachable.bit_count() > self._nodes - self._spec.quorum:
            return -1
        unreachable |= self._without_method  # the first node must be one that reports changes
        return next((index for index in self._queue.order if not unreachable >> index & 1), -1)

    def races_holder(self) -> bool:
        """Whether the next attempt competes only with the last holder, which asks all nodes at once."""
        return self.leads_queue and self._was_notified

    def skip(self, index: int) -> None:
        """The node gave no answer: ask the next one first."""
        self._skipped |= 1 << index
        self._forget(1 << index)

    def pass_over(self) -> None:
        """A quorum was free, though the first node refused. Until the key expires there, another node is
        asked first.
        """
        first = self.first_node()
        if first in self._ttl_ends_ns:
            self._queue.stuck_until_ns[first] = self._ttl_ends_ns[first]

    def differs(self) -> bool:
        """Whether the key has expired on a node other than the one that is asked first."""
        first, now = self.first_node(), now_ns()
        return first >= 0 and any(
            index != first and ends_ns <= now for index, ends_ns in self._ttl_ends_ns.items()
        )

    def _stuck(self) -> int:
        stuck, now = 0, now_ns()
        for index, until_ns in list(self._queue.stuck_until_ns.items()):
            if now < until_ns:
                stuck |= 1 << index
            else:
                self._queue.stuck_until_ns.pop(index, None)
        return stuck

    def listen_to_all(self) -> None:
        """The first node repeatedly grants while the others refuse: track the key on all nodes."""
        self._listens_to_all = True

    def _wanted(self) -> int:
        """Bit mask of the nodes on which to track the key."""
        if self._nodes == 1:
            return 1 & ~self._without_method
        unreachable = self._engine.unavailable() | self._skipped | self._without_method | self._stuck()
        wanted = 0
        for index in self._queue.order:
            if not unreachable >> index & 1:
                wanted |= 1 << index
                if not self._listens_to_all and wanted.bit_count() == 2:
                    break
        return wanted

    # ---- attempts ----

    def tracker(self, nodes: int) -> Tracker | None:
        """The tracker for an attempt on these nodes, so that they also report changes; None for an ordinary
        attempt.
        """
        if self._tracker is None or (nodes == -1 and self._nodes > 1 and not self._listens_to_all):
            return None
        nodes &= (1 << self._nodes) - 1
        self._requested |= nodes
        self._tracked &= ~nodes
        self._lost_since_request &= ~nodes
        return self._tracker

    def refused(self, votes: Votes) -> None:
        """Note that an attempt was not granted."""
        now = now_ns()
        self._skipped = 0
        back, self._was_undecided = self._was_undecided, votes.verdict != REFUSED
        if (back or now >= self._all_methods_ns) and not self._was_undecided and not self._forced:
            # The servers may have changed, or were overloaded: try all methods again.
            method, self._methods = self._methods[0], self._best_ways()
            self._without_method, self._all_methods_ns = 0, NEVER
            if method != self._methods[0]:
                self.close()
        if votes.verdict != REFUSED:
            self._forget(-1)
            self.close()  # so that the next attempt does not depend on the tracker
        elif self._was_notified:
            self._in_vain_ns = now
            if not self._queue.is_held_here():
                self._queue.raced_ns = self._queue.renewing_ns = now
        self._was_notified = False

    def try_at_ns(self, now: int) -> int:
        """When to try because of a notification that arrived at ``now``."""
        self._was_notified = True
        return self._reaction_ns(now)

    def _reaction_ns(self, now: int) -> int:
        queue = self._queue
        age_ns = now - queue.released_ns
        just = age_ns < JUST_NS
        pause = 0.0
        if self._has_competitors(now) or (just and queue.releases % _EVERY == 0):
            pause = jitter(_EVEN_S)
            pause = _YIELD_S + pause if just else pause * min(1, _AGE_S * 1e9 / age_ns)
        gap_ns = _GAP_NS
        if age_ns < RACE_NS:
            usual_wait_ns = queue.usual_wait_ns
            gap_ns = max(gap_ns, min(usual_wait_ns // _GAPS, _MOST_GAP_NS))
            if age_ns > usual_wait_ns:
                gap_ns = max(_LEAST_GAP_NS, gap_ns * usual_wait_ns // age_ns)
        return max(now, self._in_vain_ns + gap_ns) + int(pause * 1e9)

    # ---- notifications ----

    def _has_competitors(self, now: int) -> bool:
        return not self.leads_queue and now < self._queue.raced_ns + RACE_NS

    def _expects_renewal(self, now: int) -> bool:
        """Whether a change of the key is answered by a query, not by an attempt."""
        queue = self._queue
        return queue.is_held_here() or (not self.leads_queue and now < queue.renewing_ns + _RENEWS_NS)

    def answers_at_once(self) -> bool:
        """Whether a notification that arrives now is answered by an attempt without a pause."""
        queue, now = self._queue, now_ns()
        return (
            self._tracker is not None
            and not self._spec.retry_ns
            and not self._listens_to_all
            and self._losses == 0
            and not self._expects_renewal(now)
            and not self._has_competitors(now)
            and now >= queue.released_ns + JUST_NS
            and now >= self._in_vain_ns + _GAP_NS
        )

    def listen(self, until_ns: int, attempt: AttemptArguments | None = None) -> Generator[Step, Any, int]:
        """Wait until ``until_ns`` or an event. Returns when to try because of the events, or `NEVER`. The
        tracker may make ``attempt`` as soon as the key has changed.
        """
        tracker = self._open()
        now = now_ns()
        wanted = self._wanted()
        missing = wanted & ~(self._tracked | self._requested)
        if now >= self._track_again_ns:
            self._not_yet = 0
        if missing & self._not_yet:
            until_ns = min(until_ns, self._track_again_ns)
            missing &= ~self._not_yet
        if self.leads_queue and now < self._in_vain_ns + _GAP_NS:  # from then on it answers at once
            until_ns = min(until_ns, self._in_vain_ns + _GAP_NS)
        if missing:
            self._requested |= missing
            self._lost_since_request &= ~missing
            tracker.track(self._spec.key, missing, self._spec.node_timeout_ns, self._channel())
        ttl_end_ns = self._ttl_end_ns(wanted)
        if now >= ttl_end_ns:
            self._ttl_ends_ns.clear()
            self._was_notified = False  # the attempt has to use the tracker, to learn the next expiry
            return now
        if self._waiter.handed or self._waiter.dismissed:
            return NEVER
        try:
            events: list[Event] = yield Listen(tracker, min(until_ns, ttl_end_ns), attempt)
        except RuntimeError:
            if self._generation == process.generation:
                raise
            return NEVER  # a signal handler forked; in this child the tracker is the parent's
        if attempt is not None and attempt[0].verdict == GRANTED:
            self._tracked = self._requested = 0  # if the waiter needs more, it tracks the key again
            return NEVER
        try_at_ns = NEVER
        for event in events:
            try_at_ns = min(try_at_ns, self._take_event(*event))
        if attempt is not None and attempt[0].started_ns and self._nodes == 1:  # the TTL reply may come later
            nodes = attempt[-1] & (1 << self._nodes) - 1
            for what, index, key_id, value in events:
                if what == TRACKING_LOST:  # no reply will come
                    nodes &= ~(1 << index)
                elif what == TTL_REPORTED and key_id == self._mark:
                    nodes &= ~(1 << index)
                    if value == -2:  # the key expired just after the refused attempt: another one follows
                        self._ttl_ends_ns[index] = now_ns()
            self._requested |= nodes
        return try_at_ns

    def _channel(self) -> bytes:
        return self._spec.channel if self._methods[0] == "channel" else b""

    def _ttl_end_ns(self, wanted: int) -> int:
        """When the key has expired on as many nodes as are needed."""
        ends_ns = self._ttl_ends_ns
        if self._listens_to_all:
            free = self._nodes - wanted.bit_count()  # not tracked: assumed to be free
            tracked = [index for index in range(self._nodes) if wanted >> index & 1]
            ordered = sorted(ends_ns.get(index, NEVER) for index in tracked)
            place = self._spec.quorum - free - 1
            return ordered[place] if 0 <= place < len(ordered) else NEVER
        first = self.first_node()
        return min(ends_ns.values(), default=NEVER) if first < 0 else ends_ns.get(first, NEVER)

    def _take_event(self, what: int, index: int, key_id: int, value: int) -> int:
        """Process one event. Returns when to try because of it, or `NEVER`."""
        now, bit = now_ns(), 1 << index
        if what == KEY_CHANGED:
            if key_id not in (0, self._mark, self._channel_id):
                return NEVER
            if key_id != self._channel_id or not key_id:
                self._tracked &= ~bit
                self._requested &= ~bit
            if self._expects_renewal(now):
                self._checked |= bit
                self._tracked &= ~bit
                self._not_yet |= bit
                self._track_again_ns = max(self._track_again_ns, self._reaction_ns(now))
                return NEVER
            self._absences = 0
            return self.try_at_ns(now)
        if what == TTL_REPORTED:
            return self._take_ttl(index, value, now) if key_id == self._mark else NEVER
        if what == TRACKING_LOST:
            self._forget(bit)
            if value == HUNG_UP:
                self._all_methods_ns = now + _HUNG_UP_NS
            if value:
                self._drop_method(index)
                return NEVER
            self._lost_since_request |= bit
            self._not_yet |= bit
            self._losses = min(self._losses + 1, 10)
            self._track_again_ns = now + int(jitter(_LOST_S * 2**self._losses) * 1e9)
            return NEVER
        if what == NODE_READY:
            self._requested &= ~bit
        return NEVER

    def _take_ttl(self, index: int, value: int, now: int) -> int:
        bit = 1 << index
        self._has_reported = True
        self._tracked |= bit & ~self._lost_since_request
        self._requested &= ~bit
        self._losses = 0
        probed = self._checked & bit
        self._checked &= ~bit
        if value == -2 and self._spec.retry_ns:  # without a key, the lock may still be refused
            self._absences += 1
            return now + min(_ABSENT_NS * (2 ** min(self._absences, 20) - 2), self._spec.retry_ns)
        self._absences = 0
        if value == -2:
            first = self.first_node()
            if self._nodes > 1 and self._queue.is_held_here():  # the node has probably lost the key
                self.doubts_first_node = True
                if first not in (-1, index):
                    self._ttl_ends_ns[index] = now  # `differs`: the others may lose it, too
                return NEVER
            if self._listens_to_all or first in (-1, index):
                self._ttl_ends_ns.pop(index, None)
                self._was_notified = True
                return now
            self._ttl_ends_ns[index] = now  # if the first node stops responding, this one is asked at once
            return NEVER
        self._ttl_ends_ns[index] = now + (_ENDLESS_NS if value < 0 else value * 1_000_000 + _ENDED_NS)
        if probed:
            self._in_vain_ns = now
            if not self._queue.is_held_here():
                self._queue.raced_ns = self._queue.renewing_ns = now
        return NEVER

    def _forget(self, nodes: int) -> None:
        """Discard what is known of the key on these nodes, and expect no replies from them."""
        self._tracked &= ~nodes
        self._requested &= ~nodes
        self._checked &= ~nodes
        for index in range(self._nodes):
            if nodes >> index & 1:
                self._ttl_ends_ns.pop(index, None)
