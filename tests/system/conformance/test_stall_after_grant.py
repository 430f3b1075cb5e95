"""A caller stalls between a grant and its use. It enters its block only with a valid lease.

Only the clock of the library moves. The servers keep an expired grant for another 30 seconds, so a caller
that gets the lock in time has also deleted that token.
"""

import types
from contextlib import suppress
from itertools import count

import pytest

from redbolt import LockLost
from redbolt._locks.redis.operations import acquire
from redbolt._locks.sessions.backend import PendingAcquire
from tests.system.conformance.cases import rule
from tests.system.conformance.entry_styles import WITH_STATEMENT, async_statement
from tests.system.conformance.scenario import TIMEOUT, wait_for_entry

BEYOND_A_LEASE = 31  # seconds
SHORT_WAIT = 0.05
MAX_HOLDS = 10


def is_leased(lock_type):
    return lock_type.leased and lock_type.name != "compat"  # by default a compat lock never expires


def can_be_waited_for(lock_type):
    return is_leased(lock_type) and lock_type.holders


class Stall:
    """Simulates one stall longer than a lease, at stall point number ``point`` after `arm`, counted
    from 0.
    """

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
    def in_task(self, hold, body):
        """Run a ``with`` statement. Each resumption of the task before the block is a stall point."""
        steps = async_statement(hold, body)
        while True:
            try:
                awaited = steps.send(None)
            except StopIteration:
                return
            with suppress(Exception):  # the call gets the future's exception when it reads the result
                yield awaited
            if not hold.entered.done():
                self.pass_point()


def has_passed_the_lock_on(holder):
    """Whether the holder has released or handed off the lock, so that the stall may happen.

    Redis does not see the clock jump. After an earlier stall, it would keep the key of the expired holder, or
    the key of a hand-off whose undo is dropped as too old.
    """
    queue = getattr(holder.lock, "_wait_queue", None)
    return holder.ended.done() or (queue is not None and queue.handoffs > 0)


def hold_despite_stall(scenario, stall, style, has_to_wait):
    """Enter the lock despite the stall, and check the block."""
    holders = [
        scenario.enter(WITH_STATEMENT, False) for _ in range(scenario.type.holders if has_to_wait else 0)
    ]
    stall.is_armed = not holders
    hold = scenario.start(style, False)
    if holders:
        assert not wait_for_entry([hold], SHORT_WAIT)
        if "redis" in scenario.capabilities and style is not WITH_STATEMENT:
            stall.may_happen = lambda: any(map(has_passed_the_lock_on, holders))
    for holder in holders:
        holder.on_end = stall.arm
        holder.leave()

    try:
        assert wait_for_entry([hold], TIMEOUT / 2)
    except LockLost:
        # Only a transaction can lose its lease here, during its read.
        assert scenario.type.name == "transaction"
        assert stall.has_happened
        return

    assert hold.do(lambda lock: lock.held)
    assert hold.leave() is None


def block_the_loop_at_each_point(scenario, clock, has_to_wait):
    for point in count():
        stall = Stall(clock, point)
        hold_despite_stall(scenario, stall, WITH_STATEMENT._replace(tasks=stall.in_task), has_to_wait)
        if not stall.has_happened:
            break
    assert point > 0
    assert scenario.is_free()


@rule(applies_to=is_leased, callers=("tasks",))
def test_task_whose_loop_stalls_after_its_attempt_enters_with_a_valid_lease(scenario, clock):
    block_the_loop_at_each_point(scenario, clock, has_to_wait=False)


@rule(applies_to=can_be_waited_for, callers=("tasks",))
@pytest.mark.heavy
def test_waiting_task_whose_loop_stalls_at_the_grant_enters_with_a_valid_lease(scenario, clock):
    block_the_loop_at_each_point(scenario, clock, has_to_wait=True)


@rule(applies_to=can_be_waited_for, callers=("threads",))
def test_waiting_thread_that_stalls_at_the_grant_enters_with_a_valid_lease(scenario, clock, monkeypatch):
    stall = Stall(clock)

    def with_stall(receive):
        def stall_and_receive(*arguments):
            stall.pass_point()
            receive(*arguments)

        return stall_and_receive

    monkeypatch.setattr(acquire, "hold_if_valid", with_stall(acquire.hold_if_valid))
    monkeypatch.setattr(PendingAcquire, "grant", with_stall(PendingAcquire.grant))

    # Retry until the stall happens: a thread that starts late finds the lock free, and never waits.
    for _ in range(MAX_HOLDS):
        hold_despite_stall(scenario, stall, WITH_STATEMENT, has_to_wait=True)
        if stall.has_happened:
            break
    assert stall.has_happened
    assert scenario.is_free()
