"""A process's turn is limited by time, not only by the number of hand-offs."""

import pytest

import redbolt
from redbolt._waiting import turns
from tests.support.clients import eventually
from tests.support.rivals import LIMIT

pytestmark = pytest.mark.usefixtures("only_messages")
MS = 1_000_000


def colleague_of(rivals, holder):
    """Another thread or task of the holder's process, waiting for the same lock."""
    colleague = rivals.new()
    colleague.lock = holder.lock
    colleague.acquire()
    eventually(lambda: holder.lock._wait_queue.waiters)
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
    monkeypatch.setattr(turns, "_ROUND_TRIPS_PER_TURN", 0)  # a busy machine has long round trips
    rivals.lock_type = lock_type
    holder = queued_holder(rivals, max_handoffs=max_handoffs)
    other = rivals.waiter()
    colleague = colleague_of(rivals, holder)
    clock(0.04)
    rivals.serve(holder, *((other, colleague) if max_handoffs == 16 else (colleague, other)))


def test_a_long_transaction_ends_the_turn(rivals, clock, monkeypatch):
    monkeypatch.setattr(turns, "_ROUND_TRIPS_PER_TURN", 0)
    holder = queued_holder(rivals, rivals.transaction)
    holder.do(lambda: holder.got.result().__setitem__("{name}stock", 1))
    other = rivals.waiter()
    colleague = colleague_of(rivals, holder)
    clock(0.04)
    holder.commit()
    rivals.serve(other, colleague)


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
    assert turns.updated_round_trip_ns(8 * MS, 900 * MS) == 9 * MS
    assert turns.updated_round_trip_ns(900 * MS, MS) == MS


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
