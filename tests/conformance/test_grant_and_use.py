"""Time passes between a grant and its use: the receiver finds its lease valid, or it does not enter.

Only the clock of the library moves. The servers keep an expired grant for another 30 seconds, so a caller
that gets the lock in time has also deleted that token.
"""

import types
from contextlib import suppress
from itertools import count

from redbolt import LockLost
from redbolt._operations import acquire
from redbolt._sessions.backend import PendingAcquire
from tests.conformance.cases import rule
from tests.conformance.scene import LIMIT, inside
from tests.conformance.ways import STATEMENT, async_statement

BEYOND_A_LEASE = 31  # seconds
MOMENT = 0.05
MOST_VISITS = 10


def is_leased(lock_type):
    return lock_type.leased and lock_type.name != "compat"  # by default that one never expires


def can_be_waited_for(lock_type):
    return is_leased(lock_type) and lock_type.holders


class Stall:
    """Moves the clock beyond a lease once: at the given point after it was armed, counted from 0."""

    def __init__(self, clock, point=0):
        self.clock = clock
        self.points_left = point
        self.is_armed = self.has_happened = False
        self.may_happen = lambda: True

    def arm(self):
        self.is_armed = True

    def pass_point(self):
        if not self.is_armed or self.has_happened or not self.may_happen():
            return
        self.points_left -= 1
        if self.points_left < 0:
            self.has_happened = True
            self.clock(BEYOND_A_LEASE)

    @types.coroutine
    def in_task(self, visit, body):
        """A ``with`` statement. Each time its task is about to go on before the block is a point."""
        steps = async_statement(visit, body)
        while True:
            try:
                awaited = steps.send(None)
            except StopIteration:
                return
            with suppress(Exception):  # of the future: the call gets it when it asks for the result
                yield awaited
            if not visit.entered.done():
                self.pass_point()


def has_passed_the_lock_on(holder):
    """Redis does not see the clock move. After an earlier stall it would keep the key of a holder whose lease
    has run out, or that of a hand-off whose undo is dropped as too old.
    """
    queue = getattr(holder.lock, "_wait_queue", None)
    return holder.ended.done() or (queue is not None and queue.handoffs > 0)


def visit_with(scene, stall, way, has_to_wait):
    """Enter the lock despite the stall, and check the block."""
    holders = [scene.enter(STATEMENT, False) for _ in range(scene.type.holders if has_to_wait else 0)]
    stall.is_armed = not holders
    visit = scene.start(way, False)
    if holders:
        assert not inside([visit], MOMENT)
        if "redis" in scene.offers and way is not STATEMENT:
            stall.may_happen = lambda: any(map(has_passed_the_lock_on, holders))
    for holder in holders:
        holder.on_end = stall.arm
        holder.leave()

    try:
        assert inside([visit], LIMIT / 2)
    except LockLost:
        assert scene.type.name == "transaction"  # while it read its data
        assert stall.has_happened
        return

    assert visit.do(lambda lock: lock.held)
    assert visit.leave() is None


def block_the_loop_at_each_point(scene, clock, has_to_wait):
    for point in count():
        stall = Stall(clock, point)
        visit_with(scene, stall, STATEMENT._replace(tasks=stall.in_task), has_to_wait)
        if not stall.has_happened:
            break
    assert point > 0
    assert scene.is_free()


@rule(fits=is_leased, callers=("tasks",))
def test_a_task_whose_loop_is_blocked_after_its_attempt_begins_with_a_valid_lease(scene, clock):
    block_the_loop_at_each_point(scene, clock, has_to_wait=False)


@rule(fits=can_be_waited_for, callers=("tasks",))
def test_a_task_whose_loop_is_blocked_when_its_turn_comes_begins_with_a_valid_lease(scene, clock):
    block_the_loop_at_each_point(scene, clock, has_to_wait=True)


@rule(fits=can_be_waited_for, callers=("threads",))
def test_a_thread_that_is_stopped_when_its_turn_comes_begins_with_a_valid_lease(scene, clock, monkeypatch):
    stall = Stall(clock)

    def after_a_stop(receive):
        def stop_and_receive(*arguments):
            stall.pass_point()
            receive(*arguments)

        return stop_and_receive

    monkeypatch.setattr(acquire, "hold_if_valid", after_a_stop(acquire.hold_if_valid))
    monkeypatch.setattr(PendingAcquire, "grant", after_a_stop(PendingAcquire.grant))

    # A thread that starts late finds the lock free, and gets no turn.
    for _ in range(MOST_VISITS):
        visit_with(scene, stall, STATEMENT, has_to_wait=True)
        if stall.has_happened:
            break
    assert stall.has_happened
    assert scene.is_free()
