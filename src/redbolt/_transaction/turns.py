"""The transactions of a process on one lock take turns, first come, first served.

As in `redbolt._waiting.queue`, there is no mutex that an interrupt could leave locked. The turn is an item of
a dictionary, which is changed by single calls. The transaction that has the turn passes it on. If it has
left, or its lease has ended, another one does so. Only the one that wins the member's ``decision`` may.
"""

from __future__ import annotations

from collections import deque
from threading import get_ident
from typing import Any

__all__ = ["Member", "Turns"]


class Member:
    """A transaction that takes turns.

    Attributes:
        session: what the one before it has passed on; None if it has to acquire the lock.
        last: whether the lock is released after it, so that nobody continues its session.
        gone: whether it has stopped waiting.
        decision: item 0 is who passes its turn on: itself, or the number of another thread.
        is_task: whether it is a task of an event loop.
        awake: whether it was woken, and has not checked since whether it has the turn.
    """

    session: Any = None
    last = gone = is_task = awake = False

    def __init__(self) -> None:
        self.decision: dict[int, object] = {}

    def wake(self) -> None:
        """Have it check whether it has the turn."""

    def has_overrun(self) -> bool:
        """Whether its lease has ended before it has passed the turn on."""
        return False

    def is_stranded(self) -> bool:
        """Whether its event loop was closed before its block began, or while it was ending."""
        return False


class Turns:
    """See the module.

    Attributes:
        waiting: the transactions that wait for their turn, in order.
        turn: item 0 is the one that has the turn.
        in_vain: for how many turns tasks are not woken ahead, because one did not have its turn when it ran.
    """

    __slots__ = ("__weakref__", "in_vain", "turn", "waiting")

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all transactions, as in a forked child: they belong to its parent."""
        self.waiting: deque[Member] = deque()
        self.turn: dict[int, Member] = {}
        self.in_vain = 0

    def begin(self, member: Member) -> bool:
        """Take the turn if nobody has it or waits for it."""
        return not self.waiting and self.turn.setdefault(0, member) is member

    def has(self, member: Member) -> bool:
        """Whether it is the member's turn."""
        return self.turn.get(0) is member

    def join(self, member: Member) -> None:
        """Wait for the turn: `has` will be true some time after `Member.wake`."""
        self.waiting.append(member)
        if not self.turn:
            self.wake_holder()

    def leave(self, member: Member) -> bool:
        """Stop waiting. Returns False if the member has the turn already, and has to pass it on."""
        member.gone = True  # first: whoever gives it the turn from now on sees that
        self._remove(member)
        return not (self.has(member) and member.decision.setdefault(0, member) is member)

    def pass_on(self, member: Member, session: Any = None) -> bool:
        """Give the turn to the next, with what it continues. May be called again, if it was interrupted.

        Returns:
            False if there is something to continue, and nobody waits: the member keeps the turn.
        """
        turn, waiting = self.turn, self.waiting
        if turn.get(0) is member and member.decision.setdefault(0, member) is member:
            try:
                following = waiting[0]
            except IndexError:
                if session is not None:
                    return False
                turn.pop(0, None)
            else:
                following.session = session
                turn[0] = following
        self.wake_holder()
        return True

    def finish(self, member: Member) -> None:
        """Give the turn up, after a transaction that was probably alone."""
        if (
            not self.waiting
            and self.turn.get(0) is member
            and member.decision.setdefault(0, member) is member
        ):
            self.turn.pop(0, None)
        if self.waiting:
            self.pass_on(member)

    def check_holder(self) -> None:
        """Take the turn from a transaction whose lease has ended, as a lock does, or whose event loop."""
        member = self.turn.get(0)
        if member is None or not (member.has_overrun() or member.is_stranded()):
            return
        if self._is_left_to_us(member):
            self._replace(member)
            self.wake_holder()

    def wake_holder(self) -> None:
        """Wake the member that has the turn. If none has it, it is given to the first that waits."""
        turn, waiting = self.turn, self.waiting
        while turn or waiting:
            member = turn.get(0)
            if member is None:
                try:
                    member = turn.setdefault(0, waiting[0])
                except IndexError:
                    return
            self._remove(member)
            if (member.gone or member.is_stranded()) and self._is_left_to_us(member):
                self._replace(member)
                continue
            if not member.awake:
                member.wake()
                if member.is_task and waiting and member.session is not None:
                    self._wake_ahead(member.session.turns - 1)
            return

    def _is_left_to_us(self, member: Member) -> bool:
        """Whether this thread passes on the turn of another member. The answer is the same after an
        interrupt.
        """
        thread = get_ident()
        return member.decision.setdefault(0, thread) == thread

    def _replace(self, member: Member) -> None:
        """Give the turn of a member that has left to the next."""
        session = None if member.last else member.session
        try:
            following = self.waiting[0]
        except IndexError:
            if session is None:
                self.turn.pop(0, None)
            else:
                session.end()
        else:
            following.session = session
            self.turn[0] = following

    def _wake_ahead(self, turns: int) -> None:
        """Wake the tasks whose turns follow, too. If the blocks before them await nothing, an event loop runs
        all of them in one iteration.
        """
        if self.in_vain > 0:
            self.in_vain -= 1
            return
        for member in list(self.waiting.copy())[:turns]:
            if not member.is_task:
                return
            member.awake = True
            member.wake()

    def _remove(self, member: Member) -> None:
        try:
            self.waiting.remove(member)
        except ValueError:
            pass  # another thread has removed it
