"""A process's turn serves the callers that were waiting when it began, and later arrivals for a limited
time.
"""

import pytest

import redbolt
from redbolt._locks.redis.waiting import key_watch, turn_limits
from tests.support.clients import eventually
from tests.support.contenders import WAIT_TIMEOUT
from tests.support.deployments import command_calls

pytestmark = pytest.mark.usefixtures("notifications_only")
MS = 1_000_000


def add_local_waiter(contenders, holder):
    """Another thread or task of the holder's process, waiting for the same lock."""
    local_waiter = contenders.new()
    local_waiter.lock = holder.lock
    waiters = holder.lock._wait_queue.waiters
    before = len(waiters)
    local_waiter.acquire()
    eventually(lambda: len(waiters) > before)
    return local_waiter


def queued_holder(contenders, begin=lambda contender: contender.acquire(), **options):
    before = contenders.new().acquire().wait_until_held()
    holder = begin(contenders.new(**options))
    contenders.wait_for_tickets(1)
    before.release()
    holder.acquisition.result(WAIT_TIMEOUT)
    return holder


@pytest.mark.parametrize("lock_type", ["Lock", "RedLock", "ReentrantLock"])
@pytest.mark.parametrize("max_handoffs", [16, 17])
def test_a_long_hold_ends_the_turn_unless_max_handoffs_is_raised(
    contenders, clock, monkeypatch, lock_type, max_handoffs
):
    monkeypatch.setattr(turn_limits, "_ROUND_TRIPS_PER_TURN", 0)  # slow round trips must not extend the turn
    contenders.lock_type = lock_type
    holder = queued_holder(contenders, max_handoffs=max_handoffs)
    other = contenders.waiter()
    local_waiter = add_local_waiter(contenders, holder)
    clock(0.04)
    contenders.assert_served_in_order(
        holder, *((other, local_waiter) if max_handoffs == 16 else (local_waiter, other))
    )


def test_a_long_transaction_ends_the_turn(contenders, clock, monkeypatch):
    monkeypatch.setattr(turn_limits, "_ROUND_TRIPS_PER_TURN", 0)
    holder = queued_holder(contenders, contenders.transaction)
    holder.do(lambda: holder.acquisition.result().__setitem__("{name}stock", 1))
    other = contenders.waiter()
    local_waiter = add_local_waiter(contenders, holder)
    clock(0.04)
    holder.commit()
    contenders.assert_served_in_order(other, local_waiter)


def waiting_process(contenders, count, begin=lambda contender: contender.acquire(), **options):
    """Return ``count`` callers of one process, which were all waiting when the first got the lock."""
    before = contenders.new().acquire().wait_until_held()
    first = begin(contenders.new(**options))
    contenders.wait_for_tickets(1)
    callers = [first, *(add_local_waiter(contenders, first) for _ in range(count - 1))]
    before.release()
    first.acquisition.result(WAIT_TIMEOUT)
    return callers


@pytest.mark.parametrize("lock_type", ["Lock", "RedLock", "ReentrantLock"])
@pytest.mark.parametrize(("max_handoffs", "served"), [(16, 3), (1, 2), (0, 1)])
def test_a_long_turn_serves_earlier_waiters_up_to_max_handoffs_but_no_later_arrival(
    contenders, clock, monkeypatch, lock_type, max_handoffs, served
):
    monkeypatch.setattr(turn_limits, "_ROUND_TRIPS_PER_TURN", 0)
    contenders.lock_type = lock_type
    callers = waiting_process(contenders, 3, max_handoffs=max_handoffs)
    other = contenders.waiter()
    callers.append(add_local_waiter(contenders, callers[0]))
    clock(0.04)
    contenders.assert_served_in_order(*callers[:served], other, *callers[served:])


def test_a_long_transaction_hands_off_to_a_caller_that_waited_when_the_turn_began(
    contenders, clock, monkeypatch
):
    monkeypatch.setattr(turn_limits, "_ROUND_TRIPS_PER_TURN", 0)
    holder, local_waiter = waiting_process(contenders, 2, contenders.transaction)
    holder.do(lambda: holder.acquisition.result().__setitem__("{name}stock", 1))
    other = contenders.waiter()
    clock(0.04)
    holder.commit()
    contenders.assert_served_in_order(local_waiter, other)


@pytest.fixture
def frequent_ttl_queries(monkeypatch):
    """Make a waiter query the TTL 10 ms after each reply. A short query interval would not do, because it is
    also the time after which a waiter makes an attempt if the reply is missing.
    """
    note_ttl = key_watch.KeyWatch._note_ttl

    def note_ttl_and_query_again(watch, node, value, now):
        note_ttl(watch, node, value, now)
        node.next_query_ns = min(node.next_query_ns, now + 10 * MS)

    monkeypatch.setattr(key_watch, "_QUERY_INTERVAL_NS", 60_000 * MS)
    monkeypatch.setattr(key_watch.KeyWatch, "_note_ttl", note_ttl_and_query_again)


def assert_no_attempt_during_the_hold(contenders, queue, tries):
    """Wait until the process's first waiter tracks the key, and check that it has made no attempt. An attempt
    that crosses the holder's release would overtake the other processes.
    """
    eventually(lambda: queue.known_first is not None and queue.known_first.listener is not None)
    contenders.ask("CLIENT", "PAUSE", 30)
    ttl_queries = command_calls(contenders.server, "PTTL")
    eventually(lambda: command_calls(contenders.server, "PTTL") > ttl_queries + 1)
    assert queue.tries == tries


@pytest.mark.parametrize("max_handoffs", [0, 16], ids=["after a release", "after a hand-off"])
@pytest.mark.usefixtures("frequent_ttl_queries")
def test_the_next_waiter_makes_no_attempt_while_its_process_holds_the_lock(contenders, max_handoffs):
    contenders.lock_type = "ReentrantLock"
    first, second, third = waiting_process(contenders, 3, max_handoffs=max_handoffs)
    queue = first.lock._wait_queue
    first.release()
    second.wait_until_held()
    tries = queue.tries
    assert_no_attempt_during_the_hold(contenders, queue, tries)

    second.do(lambda: second.lock.extend(1))  # changes the key, as a hand-off does
    assert_no_attempt_during_the_hold(contenders, queue, tries)
    contenders.assert_served_in_order(second, third)


@pytest.mark.usefixtures("frequent_ttl_queries")
def test_a_stale_reply_that_the_key_is_missing_causes_no_attempt_if_a_change_follows(contenders):
    """An earlier waiter can leave both events unread on the connection that the next waiter then uses."""
    contenders.lock_type = "ReentrantLock"
    holder, waiter = waiting_process(contenders, 2)
    queue = holder.lock._wait_queue
    tries = queue.tries
    assert_no_attempt_during_the_hold(contenders, queue, tries)

    listener = queue.known_first.listener()
    listener.events.extend([(key_watch.TTL_REPORTED, 0, 0, -2), (key_watch.KEY_CHANGED, 0, 0, 0)])
    listener.wake()
    assert_no_attempt_during_the_hold(contenders, queue, tries)
    contenders.assert_served_in_order(holder, waiter)


def test_turn_is_longer_if_the_round_trip_time_is_high(contenders, clock):
    holder = queued_holder(contenders)
    ticket = holder.lock._wait_queue.ticket
    assert ticket.round_trip_ns > 0
    ticket.round_trip_ns = 10_000 * MS
    other = contenders.waiter()
    local_waiter = add_local_waiter(contenders, holder)
    clock(0.04)
    contenders.assert_served_in_order(holder, local_waiter, other)


def test_one_late_reply_barely_raises_the_round_trip_estimate():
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
def test_slow_loop_yields_after_two_holds_unless_max_handoffs_is_raised(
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
