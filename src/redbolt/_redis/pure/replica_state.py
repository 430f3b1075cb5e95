"""What an engine knows of a node's replicas; the rules are in `_redis.protocol.replicas`.

Counterparts: _core/replica_state.pxi.
"""

from __future__ import annotations

from redbolt._base.clock import NEVER, now_ns
from redbolt._redis.clients.node import Node
from redbolt._redis.clients.replicated_node import replicas_of
from redbolt._redis.protocol import replicas as rules

__all__ = ["ReplicaState"]


class ReplicaState:
    """The count of a node's replicas, and what changes it.

    Attributes:
        count: how many must confirm a write.
        is_fixed: whether the user has chosen that number.
        is_guess: whether the number is a guess.
        version: the address version for which the count holds.
        watcher: the number of the watcher, or 0 if there is none.
        lone_until_ns: until this time, a write needs neither a count nor a WAIT.
        has_waited: whether the node is known to accept WAIT.
        missed_ns: when a WAIT or the watcher last missed a replica.
        missing_since_ns: since when too few replicas answer, or 0.
        dropped_ns: when the count was last lowered, or 0.
        vouched_ns: see `redbolt._redis.clients.sentinel_state.PrimaryState`.
    """

    def __init__(self, node: Node, warnings: dict[int, str]) -> None:
        options = replicas_of(node)
        self._is_enabled = options is not None
        self._warnings = warnings
        self.options = options or rules.ALL_ONLINE
        self.wait_format = self.options.wait_format
        self.count = self.options.required
        self.is_fixed = self.has_waited = self.count > 0
        self.is_guess = False
        self.version = -1
        self.watcher = 0
        self.vouched_ns = getattr(node.discovery, "vouched_ns", (NEVER,))
        self.next_count_ns = self.missed_ns = self.missing_since_ns = self.dropped_ns = 0
        self.lone_until_ns = 0 if self._is_enabled else NEVER
        self._confirmed_ns = 0  # when all replicas last confirmed a write
        self._slow_since_ns = 0
        self._slow_score = 0  # rises with each slow confirmation, and falls by two with each fast one

    def _set_count(self, count: int) -> None:
        self.count = count
        self.count_next_at(self.next_count_ns)

    def count_next_at(self, next_count_ns: int) -> None:
        """Set the time from which a write counts the replicas."""
        self.next_count_ns = next_count_ns
        self.lone_until_ns = 0 if self.count else next_count_ns

    def note_address_change(self) -> None:
        """Have the next write count the replicas of the new server."""
        if self._is_enabled:
            self.lone_until_ns = 0

    # ---- counts ----

    def note_own_count(self, version: int, asked_ns: int, number: int, synced: int, prompt: int) -> bool:
        """Record the count that came with a write. Return whether the node needs a watcher."""
        is_raised = prompt > self.count and number != rules.UNKNOWN and asked_ns >= self.dropped_ns
        if version != self.version or is_raised:
            self.note_count(version, asked_ns, synced, prompt, NEVER)
            self.is_guess = number < 0
        elif prompt >= self.count:
            self._forget_old_miss()

        interval_ns = rules.RETEST_NS if number == rules.UNKNOWN else rules.COUNT_INTERVAL_NS
        self.count_next_at(now_ns() + interval_ns)
        is_lone = not number and not self.count and self.vouched_ns[0] == NEVER
        return not is_lone and not self.watcher

    def note_count(self, version: int, asked_ns: int, synced: int, prompt: int, left_ns: int) -> None:
        """Record how many replicas are synced, and how many of them keep up.

        No replica has left since ``left_ns``. Only the watcher knows that time, and so can lower the count.
        """
        now = now_ns()
        if version != self.version or self.is_guess:
            self._settle(synced, prompt)
            self.version = version
        elif asked_ns < self.dropped_ns:  # it may include the silent replica
            pass
        elif prompt >= self.count:
            self._set_count(prompt)
            self._forget_old_miss()
        elif left_ns != NEVER:  # a replica that is listed but does not keep up has had its two seconds
            self._note_miss(prompt, max(now - rules.STALL_NS, left_ns, self._confirmed_ns))

    def _forget_old_miss(self) -> None:
        """End the stall after a full count, unless a WAIT has just missed a replica."""
        if now_ns() > self.missed_ns + rules.COUNT_INTERVAL_NS:
            self.missing_since_ns = 0

    def _settle(self, synced: int, prompt: int) -> None:
        """Set the first count of an address."""
        count = prompt if self.vouched_ns[0] >= now_ns() - rules.VOUCH_NS else synced
        if self.vouched_ns[0] < 0:  # a failover is under way; its replica may have left already
            count += 1
        self._set_count(count)
        self.is_guess = False
        self.missing_since_ns = 0

    def _note_miss(self, confirmed: int, since_ns: int) -> bool:
        """Record that too few replicas answer. If the stall is over, lower the count and return True."""
        now = now_ns()
        if now > self.missed_ns + rules.RETEST_NS:
            self.missing_since_ns = 0
        self.missed_ns = now
        since_ns = self.missing_since_ns = min(self.missing_since_ns or now, since_ns)
        if self.is_fixed or now < since_ns + rules.STALL_NS or self.vouched_ns[0] < since_ns + rules.VOUCH_NS:
            return False

        if not self.is_guess:
            self._warnings[0] = rules.DROPPED
        self.count = confirmed
        self.count_next_at(max(self.next_count_ns, now + rules.COUNT_INTERVAL_NS))
        self.is_guess = False
        self.dropped_ns = now
        self.missing_since_ns = self._slow_score = 0
        return True

    # ---- the replies to WAIT ----

    def gives_up(self, confirmed: int, is_full: bool) -> bool:
        """Record that a WAIT has reported too few replicas. Return whether they are enough from now on."""
        if self.is_guess and (is_full or not self.watcher):
            self._settle(confirmed, confirmed)
            return confirmed >= self.count
        return self._note_miss(confirmed, NEVER)

    def note_confirmed(self, held_ns: int) -> None:
        """Record that all replicas have confirmed a yes that was held back at this time."""
        now = self._confirmed_ns = now_ns()
        self.missing_since_ns = 0
        self.is_guess = False
        if now < held_ns + rules.SLOW_NS or held_ns < self.dropped_ns or self.is_fixed or not self.count:
            self._slow_score = max(0, self._slow_score - 2)
            return

        if not self._slow_score:
            self._slow_since_ns = held_ns
        self._slow_score += 1
        if self._slow_score >= rules.MIN_SLOW_CONFIRMATIONS and now > self._slow_since_ns + rules.STALL_NS:
            self._slow_score = 0
            self._warnings.setdefault(0, rules.SLOW)

    def may_be_far(self) -> bool:
        """Return whether the replicas that a WAIT has missed may only be far away."""
        return not 0 < self.missing_since_ns < now_ns() - rules.FAR_NS

    def do_without_wait(self, cause: str) -> None:
        """Warn, and wait for no replica until the next retest."""
        self.watcher = self.count = 0
        self.is_guess = False
        self.count_next_at(now_ns() + rules.RETEST_NS)
        self._warnings[0] = cause

    # ---- the watcher ----

    def begin_watch(self, watcher: int) -> bool:
        """Leave the counting to this watcher. Return False if there is one already."""
        if self.watcher:
            return False
        self.watcher = watcher
        self.leave_to_watcher()
        return True

    def leave_to_watcher(self) -> None:
        """Keep the writes from counting, unless the watcher's next answer is late."""
        self.count_next_at(max(self.next_count_ns, now_ns() + rules.LATE_WATCHER_NS))

    def end_watch(self, watcher: int) -> None:
        """Have the next write count the replicas, if this is the node's watcher."""
        if watcher and watcher == self.watcher:
            self.watcher = 0
            self.count_next_at(0)
