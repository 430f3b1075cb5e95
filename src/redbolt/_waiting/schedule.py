"""When the first waiter of a queue tries again, and why.

It has three reasons to try:

-   **A change.** A server reports that the key has changed, or somebody in this process has released the
    lock.
    The change may as well be a renewal, so the lock need not be free.
-   **The end of a lease.** A key that nobody releases ends with its lease, and servers report that up to
    100 ms late. A key that never expires is checked periodically.
-   **The end of a pause**: after a fault or a split vote, with a limited number of tries, and where no server
    reports changes.

`next_step` decides from plain facts. It sends nothing, waits for nothing and changes nothing.
"""

from __future__ import annotations

from enum import Enum
from typing import Final, NamedTuple

from redbolt._base.clock import NEVER
from redbolt.retry import Retry, jitter

__all__ = ["SHORT_NS", "Facts", "NextStep", "Schedule", "State", "next_step"]

SHORT_NS: Final = 2_000_000
"""A shorter wait is not worth the trouble of listening: a `WakeEvent` is more exact than poll()."""

_CHECK_NS: Final = 50_000_000
_LONGEST_CHECK_NS: Final = 5_000_000_000
_SPLIT_ROUNDS: Final = 4  # bound of the first pause after a split vote, in measured rounds; doubles with each
_MOST_SPLITS: Final = 3  # more in a row are not a race: some nodes are held by somebody
_ENDLESS_SPLITS: Final = 20
_LONGEST_SPLIT_S: Final = 5.0
_FAULT_S: Final = 0.01  # bound of the first pause after a fault; doubles with each
_LONGEST_FAULT_S: Final = 1.0


class State(Enum):
    """What a waiter does."""

    IN_LINE = "others are before it"
    RESERVED = "the lock is being handed to it"
    TRUSTS_HOLDER = "the holder is in this process, and will hand the lock off"
    PAUSES = "it tries again after a pause"
    LISTENS = "it tries again when a server reports a change, and at a set time at the latest"
    CHECKS = "it asks whether a quorum of nodes is free, since only the first one said no"
    TRIES = "it tries to acquire the lock"
    LAST_TRY_MADE = "another try would not end in time"
    OVER = "its time, or its number of tries, is used up"


class NextStep(NamedTuple):
    """A state, and how long it lasts if nothing happens."""

    state: State
    until_ns: int


class Facts(NamedTuple):
    """What the first waiter knows. All times are those of the library's clock; `NEVER` where there is none.

    Attributes:
        deadline_ns: the end of its waiting time.
        last_try_ns: when its last try has to begin, to end before that.
        last_try_made: whether it has.
        tries_used_up: whether it may not try again.
        trusts_holder_until_ns: until when it leaves the lock to a holder in this process; 0: it does not.
        counted_pause_ns: the end of the pause after which a try counts, if tries are counted.
        retry_at_ns: when it tries again at the latest.
        listens: whether servers report changes to it, and it tries because of them.
        check_at_ns: when all nodes are asked whether they are free.
    """

    deadline_ns: int
    last_try_ns: int
    last_try_made: bool
    tries_used_up: bool
    trusts_holder_until_ns: int
    counted_pause_ns: int
    retry_at_ns: int
    listens: bool
    check_at_ns: int


def next_step(now: int, facts: Facts) -> NextStep:
    """What the first waiter does now."""
    if now >= facts.deadline_ns or facts.tries_used_up:
        return NextStep(State.OVER, now)
    if facts.last_try_made:
        return NextStep(State.LAST_TRY_MADE, facts.deadline_ns)
    if now < min(facts.trusts_holder_until_ns, facts.counted_pause_ns):
        end_ns = facts.last_try_ns if now < facts.last_try_ns else facts.deadline_ns
        return NextStep(
            State.TRUSTS_HOLDER, min(facts.trusts_holder_until_ns, end_ns, facts.counted_pause_ns)
        )
    retry_at_ns = min(facts.retry_at_ns, facts.last_try_ns)
    if now >= retry_at_ns:
        return NextStep(State.TRIES, now)
    if not facts.listens or retry_at_ns - now < SHORT_NS:
        return NextStep(State.PAUSES, retry_at_ns)
    if now >= facts.check_at_ns:
        return NextStep(State.CHECKS, now)
    return NextStep(State.LISTENS, min(retry_at_ns - SHORT_NS // 2, facts.check_at_ns))


class Schedule:
    """The times of one waiter, which follow from what its tries came to.

    Attributes:
        tries: how many tries count.
        retry_at_ns: when it tries again, whatever is reported; 0: it has not tried yet.
        pause_until_ns: the end of the pause after which a try counts; `NEVER` if tries are not counted.
        reacts: whether a reported change brings the next try forward.
        last_try_made: whether no other try would end in time.
        check_at_ns: when all nodes are asked whether they are free.
        check_was_unclear: whether they could not say.
    """

    __slots__ = (
        "_checks", "_faults", "_retry", "_splits", "check_at_ns", "check_was_unclear", "last_try_made",
        "pause_until_ns", "reacts", "retry_at_ns", "tries",
    )  # fmt: skip

    def __init__(self, retry: Retry) -> None:
        self._retry = retry
        self._splits = self._faults = self._checks = 0
        self.tries = 0
        self.retry_at_ns = 0
        self.pause_until_ns = -1 if retry.count is not None else NEVER
        self.reacts = True
        self.last_try_made = False
        self.check_at_ns = NEVER
        self.check_was_unclear = False

    @property
    def counts_tries(self) -> bool:
        """Whether the number of tries is limited."""
        return self._retry.count is not None

    @property
    def tries_used_up(self) -> bool:
        """Whether no try is left."""
        return self._retry.count is not None and self.tries >= self._retry.count

    def retry_by(self, when_ns: int) -> None:
        """Try no later than then."""
        self.retry_at_ns = min(self.retry_at_ns or NEVER, when_ns)

    def pause(self, now: int) -> None:
        """Try again after the pause that the user has asked for."""
        self.retry_at_ns = self.pause_until_ns = now + int(self._retry.pause(max(1, self.tries)) * 1e9)

    def after_refusal(self, now: int, listens: bool) -> None:
        """Somebody holds the lock: wait for a change, if changes are reported and tries are not counted."""
        self._splits = self._faults = 0
        self.reacts = True
        self.wait_for_change(now, listens)

    def wait_for_change(self, now: int, listens: bool) -> None:
        """Try again because of a change; or after a pause where none is reported, or tries are counted."""
        if listens and not self.counts_tries:
            self.retry_at_ns = NEVER
            self.reacts = True  # or nothing would ever come
        elif now >= self.pause_until_ns or not self.counts_tries:
            self.pause(now)
        else:  # a change came in between: the pause continues
            self.retry_at_ns = self.pause_until_ns

    def after_split(self, now: int, took_ns: int, listens: bool) -> bool:
        """No client reached a quorum: another one is trying at the same moment.

        Args:
            now: the clock.
            took_ns: how long the try took.
            listens: whether servers report changes.

        Returns:
            Whether this happens so often that it is not a race. All nodes must then be tracked.
        """
        if self._splits == _ENDLESS_SPLITS:
            self.after_refusal(now, listens)
            return False
        bound = _SPLIT_ROUNDS * took_ns * 2**self._splits
        self._splits += 1
        self.reacts = False
        self.pause(now)
        self.retry_by(now + int(jitter(bound)))
        if self._splits < _MOST_SPLITS or not listens:
            return False
        self.reacts = True
        if not self.counts_tries:
            bound_s = self._retry.delay * 2 ** (self._splits - _MOST_SPLITS)
            self.retry_at_ns = now + int(jitter(min(_LONGEST_SPLIT_S, bound_s)) * 1e9)
        return True

    def after_fault(self, now: int) -> None:
        """Too few nodes could answer: try soon at first, and no later than the user has asked for."""
        self.reacts = False
        self.back_off(now)

    def back_off(self, now: int) -> None:
        """Try after a pause that grows with each fault in a row."""
        self.pause(now)
        if not self.counts_tries:
            bound_s = min(_FAULT_S * 2**self._faults, _LONGEST_FAULT_S)
            self.retry_by(now + int(jitter(bound_s) * 1e9))
        self._faults = min(self._faults + 1, 20)

    def check_soon(self, now: int, is_needed: bool) -> None:
        """Have all nodes asked before long whether they are free, if that ``is_needed``."""
        if self.check_at_ns != NEVER:
            return
        if is_needed or self.check_was_unclear:
            self.check_at_ns = now + min(_CHECK_NS << self._checks, _LONGEST_CHECK_NS)
        else:
            self._checks = 0

    def after_check(self, was_unclear: bool) -> None:
        """All nodes were asked whether they are free."""
        self.check_at_ns = NEVER
        self._checks = min(self._checks + 1, 20)
        self.check_was_unclear = was_unclear

    def after_try(self) -> None:
        """All nodes have voted on a try."""
        self.check_at_ns = NEVER
        self.check_was_unclear = False
        self._checks = 0

    def check_after_first(self, ended_ns: int) -> None:
        """Only the first node has said no: it may keep the token of a client that died."""
        self.check_at_ns = ended_ns + _CHECK_NS
