"""Which server is the primary of a Sentinel service, as far as this process knows.

Events can be missed, and a sentinel can be silent or out of date. So the sentinels are asked again and again,
and an event only brings the next question forward:

1. A process has one state for each primary. Every engine and database reads its address from it.
2. Each sentinel has a listener. It asks after each event, and otherwise once a second.
3. Listeners and lookups report their answers to the state, however late. An answer never replaces a newer
   one.
4. The highest epoch among the answers of the last five seconds wins, and a tie keeps the address. Answers
   expire because rebuilt sentinels start again at epoch 0.
5. When the address changes, the state tells the engines, and logs it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from redbolt._base.background import real_lock
from redbolt._base.clock import now_ns
from redbolt._clients.discovery import log_new_primary
from redbolt._clients.host_lists import Address

__all__ = ["ANSWER_TTL_NS", "Answer", "PrimaryState"]

ANSWER_TTL_NS: Final = 5_000_000_000


class Answer(NamedTuple):
    """The primary that a sentinel has named, and the configuration epoch in which it was chosen."""

    epoch: int
    address: Address


class PrimaryState:
    """The recent answers of one primary's sentinels."""

    def __init__(self, label: str) -> None:
        self.current: Answer | None = None
        self.asked_ns = 0  # when the newest answer was asked for
        self.settled_ns = 0  # when a lookup last succeeded, or the address changed
        self.top_epoch = 0  # the highest since that lookup, even if its answers have expired
        self.on_found: Callable[[], object] = lambda: None
        self.on_moved: Callable[[], object] = lambda: None
        self.has_warned = False  # of a missing permission
        self.mutex = real_lock()
        self._label = label
        self._answers: dict[Answer, int] = {}  # when each was last asked for

    def report(self, answer: Answer, asked_ns: int) -> bool:
        """Record an answer. Return whether it names the winning address."""
        with self.mutex:
            self.asked_ns, self.top_epoch = max(asked_ns, self.asked_ns), max(answer.epoch, self.top_epoch)
            self._answers[answer] = max(asked_ns, self._answers.get(answer, 0))
            cutoff_ns = self.asked_ns - ANSWER_TTL_NS
            self._answers = {each: at_ns for each, at_ns in self._answers.items() if at_ns > cutoff_ns}

            old = (self.current or answer).address
            self.current = winner = max(self._answers, key=lambda each: (each.epoch, each.address == old))
            if winner.address != old:  # after a pause, an outdated sentinel may merely have answered first
                self.settled_ns = now_ns() if winner.epoch >= self.top_epoch else 0

        if winner.address != old:
            self.on_moved()
            log_new_primary(self._label, [old], [winner.address])
        return answer.address == winner.address
