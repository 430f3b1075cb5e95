"""A process's turn serves the callers that were waiting when it began, and later arrivals for a limited
time.
"""

import pytest

import redbolt
from redbolt._waiting import key_watch, turn_limits
from tests.support.clients import eventually
from tests.support.rivals import LIMIT
from tests.support.waiting import calls

pytestmark = pytest.mark.usefixtures("only_messages")
MS = 1_000_000


def colleague_of(rivals, holder):
    """Another thread or task of the holder's process, waiting for the same lock."""
    colleague = rivals.new()
    colleague.lock = holder.lock
    waiters = holder.lock._wait_queue.waiters
    before = len(waiters)
    colleague.acquire()
    eventually(lambda: len(waiters) > before)
    return colleague


def queued_holder(rivals, begin=lambda rival: rival.acquire(), **options):
    before = rivals.new().acquire().holds()
    holder = begin(rivals.new(**options))
    rivals.listed(1)
    before.release()
    holder.got.result(LIMIT)
    return holder


@pytest.mark.parametrize("lock_type", ["Lock", "RedLock", "ReentrantLock"])
@pytest.mark.parametrize("max_handoffs", [16, 17])
def test_a_long_hold_ends_the_turn_unless_max_handoffs_is_raised(
    rivals, clock, monkeypatch, lock_type, max_handoffs
):
    monkeypatch.setattr(turn_limits, "_ROUND_TRIPS_PER_TURN", 0)  # a busy machine has long round trips
    rivals.lock_type = lock_type
    holder = queued_holder(rivals, max_handoffs=max_handoffs)
    other = rivals.waiter()
    colleague = colleague_of(rivals, holder)
    clock(0.04)
    rivals.serve(holder, *((other, colleague) if max_handoffs == 16 else (colleague, other)))


def test_a_long_transaction_ends_the_turn(rivals, clock, monkeypatch):
    monkeypatch.setattr(turn_limits, "_ROUND_TRIPS_PER_TURN", 0)
    holder = queued_holder(rivals, rivals.transaction)
    holder.do(lambda: holder.got.result().__setitem__("{name}stock", 1))
    other = rivals.waiter()
    colleague = colleague_of(rivals, holder)
    clock(0.04)
    holder.commit()
    rivals.serve(other, colleague)


def waiting_process(rivals, count, begin=lambda rival: rival.acquire(), **options):
    """Return so many callers of one process, which all waited when the first of them got the lock."""
    before = rivals.new().acquire().holds()
    first = begin(rivals.new(**options))
    rivals.listed(1)
    callers = [first, *(colleague_of(rivals, first) for _ in range(count - 1))]
    before.release()
    first.got.result(LIMIT)
    return callers


@pytest.mark.parametrize("lock_type", ["Lock", "RedLock", "ReentrantLock"])
@pytest.mark.parametrize(("max_handoffs", "served"), [(16, 3), (1, 2), (0, 1)])
def test_a_long_turn_serves_earlier_waiters_up_to_max_handoffs_but_no_later_arrival(
    rivals, clock, monkeypatch, lock_type, max_handoffs, served
):
    monkeypatch.setattr(turn_limits, "_ROUND_TRIPS_PER_TURN", 0)
    rivals.lock_type = lock_type
    callers = waiting_process(rivals, 3, max_handoffs=max_handoffs)
    other = rivals.waiter()
    callers.append(colleague_of(rivals, callers[0]))
    clock(0.04)
    rivals.serve(*callers[:served], other, *callers[served:])


def test_a_long_transaction_hands_off_to_a_caller_that_waited_when_the_turn_began(rivals, clock, monkeypatch):
    monkeypatch.setattr(turn_limits, "_ROUND_TRIPS_PER_TURN", 0)
    holder, colleague = waiting_process(rivals, 2, rivals.transaction)
    holder.do(lambda: holder.got.result().__setitem__("{name}stock", 1))
    other = rivals.waiter()
    clock(0.04)
    holder.commit()
    rivals.serve(colleague, other)


def assert_no_attempt_during_the_hold(rivals, queue, tries):
    """Wait until the process's first waiter tracks the key, and check that it has made no attempt. An attempt
    that crosses the holder's release would overtake the other processes.
    """
    eventually(lambda: queue.known_first is not None and queue.known_first.listener is not None)
    asked = calls(rivals.server, "PTTL")
    eventually(lambda: calls(rivals.server, "PTTL") > asked + 1)
    assert queue.tries == tries


@pytest.mark.parametrize("max_handoffs", [0, 16], ids=["after a release", "after a hand-off"])
def test_the_next_waiter_makes_no_attempt_while_its_process_holds_the_lock(rivals, monkeypatch, max_handoffs):
    monkeypatch.setattr(key_watch, "_QUERY_INTERVAL_NS", 10 * MS)
    rivals.lock_type = "ReentrantLock"
    first, second, third = waiting_process(rivals, 3, max_handoffs=max_handoffs)
    queue = first.lock._wait_queue
    first.release()
    second.holds()
    tries = queue.tries
    assert_no_attempt_during_the_hold(rivals, queue, tries)

    second.do(lambda: second.lock.extend(1))  # changes the key, as a hand-off does
    assert_no_attempt_during_the_hold(rivals, queue, tries)
    rivals.serve(second, third)


def test_the_turn_is_longer_on_a_distant_server(rivals, clock):
    holder = queued_holder(rivals)
    ticket = holder.lock._wait_queue.ticket
    assert ticket.round_trip_ns > 0
    ticket.round_trip_ns = 10_000 * MS
    other = rivals.waiter()
    colleague = colleague_of(rivals, holder)
    clock(0.04)
    rivals.serve(holder, colleague, other)


def test_one_late_reply_barely_lengthens_the_turn():
    assert turn_limits.updated_round_trip_ns(8 * MS, 900 * MS) == 9 * MS
    assert turn_limits.updated_round_trip_ns(900 * MS, MS) == MS


@pytest.mark.parametrize(
    ("kind", "options", "yields"),
    [
        (redbolt.Lock, {}, True),
        (redbolt.ReentrantLock, {}, True),
        (redbolt.Semaphore, {"permits": 1}, True),
        (redbolt.PlainSemaphore, {}, True),
        (redbolt.Lock, {"max_handoffs": 17}, False),
    ],
)
def test_a_slow_loop_checks_the_queue_after_two_turns(
    engine_kind, valkey, clock, request, kind, options, yields
):
    lock = kind(valkey.url, request.node.name, engine=engine_kind, **options)
    if kind is redbolt.PlainSemaphore:
        lock.set_permits(1)
    for _ in range(2):
        assert lock.acquire()
        clock(0.5)
        lock.release()
    assert bool(getattr(lock, "_lock", lock)._wait_queue.yields_until_ns) == yields
