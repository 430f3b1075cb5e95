"""Which server is the primary of a Sentinel service, as far as this process knows.

Events can be missed, and a sentinel can be silent or out of date. So the sentinels are asked again and again,
by lookups (`sentinel`) and listeners (`sentinel_listener`). An event only brings the next question forward.

1. A process has one state for each service and set of sentinel options. Its engines read their address there.
2. An answer is an epoch and an address. A failover's leader that lists the old address with the new epoch
   counts with the epoch before. A sentinel with fewer peers than ``min_other_sentinels`` gives no answer.
3. Answers are reported to the state, however late. The highest epoch among those of the last five seconds
   wins. They expire because rebuilt sentinels start again at epoch 0.
4. In a tie, a running process keeps its address, since moving could only lose its leases. New processes must
   choose alike, whatever they hear first: a primary that a sentinel reaches wins, and then the first
   sentinel. A process is running once a sentinel has reached the primary that it uses, and for as long as
   an answer names that address in no later epoch. Forks inherit this, unless they sleep through a failover.
5. When the address changes, the state tells the engines, and logs it.
6. A lookup asks all sentinels at once. After an answer whose primary is up, it waits 20 ms for each further
   one. It waits for all while the winning epoch is below the highest one since the last lookup.
   The first lookup after a start, a fork or five seconds without an answer waits up to 250 ms for a majority
   of the sentinels, because the fastest one may have missed a failover. That wait ends once the lookup has
   taken a quarter of the shortest timeout or lease of any lock that has had this state.
7. For half a second after a lookup, or a running process's change to that epoch, a lookup does not ask.
8. A lookup needs a primary that is up. If no sentinel responds, an answer of the last five seconds will do.
9. From the first lookup with an answer, each sentinel has a listener. While its answer wins, it asks after
   each event and once a second, for the address alone. It asks in full if that is new or not yet reached.
10. Otherwise a listener ignores events, and asks twice a second. It reconnects every five seconds, and each
    time behind a single address.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Callable
from typing import Final, NamedTuple

from redbolt._base.background import real_lock
from redbolt._base.clock import now_ns
from redbolt._redis.clients.discovery import log_new_primary
from redbolt._redis.clients.host_lists import Address

__all__ = ["ANSWER_TTL_NS", "Answer", "PrimaryState"]

ANSWER_TTL_NS: Final = 5_000_000_000


class Answer(NamedTuple):
    """The primary that a sentinel has named, and the configuration epoch in which it was chosen."""

    epoch: int
    address: Address


class _Rank(NamedTuple):
    """The place of a sentinel in a tie. The lowest rank wins."""

    lacks_contact: bool
    position: int


class PrimaryState:
    """The recent answers of one primary's sentinels. Its methods change them under its mutex."""

    def __init__(self, label: str, sentinels: int = 1) -> None:
        # When half of the sentinels last named the winning address, or -1 while a failover is replacing it.
        # The native engine reads this buffer.
        self.vouched_ns = array("q", [0])
        self._named_ns = [0] * sentinels
        self.outgoing: tuple[Address | None, int] = None, 0  # the primary being replaced, and until when
        self.current: Answer | None = None
        self.asked_ns = 0  # when the newest answer was asked for
        self.moved_ns: int | None = None  # when another address last won
        self.settled_ns = 0  # when the half second of rule 7 began
        self.is_informed = False  # whether the first lookup of rule 6 has ended
        self.shortest_timeout = math.inf  # in seconds; see rule 6
        self.on_found: Callable[[], object] = lambda: None
        self._on_moved: Callable[[], object] = lambda: None
        self._top_epoch = 0  # the highest since the last lookup, even if its answers have expired
        self._warnings: set[str] = set()
        self._mutex = real_lock()
        self._label = label
        self._answers: dict[Answer, int] = {}  # when each was last asked for
        self._ranks: dict[Answer, _Rank] = {}  # of the best sentinel that gave each
        self._used: Answer | None = None  # the result of the last lookup
        self._kept: Answer | None = None  # the answer that a running process uses

    def after_fork(self) -> None:
        self._mutex = real_lock()
        self.is_informed = False  # the child has no listeners

    def watch(self, on_found: Callable[[], object], on_moved: Callable[[], object]) -> None:
        """Set the functions to call after each lookup with an answer, and after each change of address."""
        with self._mutex:
            self.on_found = on_found
            self._on_moved = on_moved

    def note_timeout(self, seconds: float) -> None:
        """Record that a lock's call fails if a lookup takes this long."""
        # No mutex: a signal handler may create a lock while its thread is here.
        if seconds < self.shortest_timeout:
            self.shortest_timeout = seconds

    def claim_warning(self, topic: str) -> bool:
        """Return whether the caller is the first to warn of this topic."""
        with self._mutex:
            is_first = topic not in self._warnings
            self._warnings.add(topic)
        return is_first

    def has_top_epoch(self) -> bool:
        """Return whether there is a winner, and no higher epoch was heard since the last lookup."""
        return self.current is not None and self.current.epoch >= self._top_epoch

    def settle(self) -> None:
        """Record that a lookup has succeeded."""
        with self._mutex:
            if self.current is not None:
                self.settled_ns = now_ns()
                self.is_informed = True
                self._top_epoch = self.current.epoch

    def use(self) -> Address:
        """Return the winning address, as the result of a lookup."""
        with self._mutex:
            assert self.current is not None
            self._used = self.current
            return self.current.address

    def report(self, answer: Answer, has_contact: bool, position: int, asked_ns: int) -> bool:
        """Record the answer of the sentinel at this position. Return whether it names the winning address."""
        with self._mutex:
            if self._is_used_primary_reached():
                self._kept = self._used  # the process is running
            self._record(answer, _Rank(lacks_contact=not has_contact, position=position), asked_ns)

            old = (self.current or answer).address
            kept = self._kept_address()
            winner = min(
                self._answers, key=lambda each: (-each.epoch, each.address != kept, self._ranks[each])
            )
            self.current = winner
            self._ranks = {each: self._ranks[each] for each in self._answers}
            self._note_vouching(position, asked_ns if answer.address == winner.address else 0)
            if kept:
                self._kept = winner
            if winner.address != old:  # at a start or after a pause, a sentinel may merely have been first
                self.settled_ns = now_ns() if kept and self.has_top_epoch() else 0
                self.moved_ns = now_ns()

        if winner.address != old:
            self._on_moved()
            log_new_primary(self._label, [old], [winner.address])
        return answer.address == winner.address

    def _note_vouching(self, position: int, named_ns: int) -> None:
        if position < len(self._named_ns):
            self._named_ns[position] = named_ns
        address, until_ns = self.outgoing
        is_outgoing = self.current is not None and self.current.address == address and now_ns() < until_ns
        self.vouched_ns[0] = -1 if is_outgoing else sorted(self._named_ns)[len(self._named_ns) // 2]

    def _is_used_primary_reached(self) -> bool:
        """Return whether the result of the last lookup still wins, and a sentinel has reached it."""
        if self._used is None or self._used != self.current:
            return False
        return not self._ranks[self._used].lacks_contact

    def _record(self, answer: Answer, rank: _Rank, asked_ns: int) -> None:
        """Add an answer, and drop those that have expired."""
        if asked_ns > self.asked_ns + ANSWER_TTL_NS:
            self.is_informed = False
        self.asked_ns = max(asked_ns, self.asked_ns)
        self._top_epoch = max(answer.epoch, self._top_epoch)
        self._ranks[answer] = min(rank, self._ranks.get(answer, rank))
        self._answers[answer] = max(asked_ns, self._answers.get(answer, 0))

        cutoff_ns = self.asked_ns - ANSWER_TTL_NS
        self._answers = {each: at_ns for each, at_ns in self._answers.items() if at_ns > cutoff_ns}

    def _kept_address(self) -> Address | None:
        """Return the address that a running process keeps in a tie, or None in any other; see rule 4."""
        kept = self._kept
        if kept is None:
            return None
        is_named = any(each.address == kept.address and each.epoch <= kept.epoch for each in self._answers)
        return kept.address if is_named else None
