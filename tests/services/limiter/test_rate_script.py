"""The Lua script of a `RateLimiter`: its replies, bookings and withdrawals, on a simulated clock."""

import random

import pytest

from redbolt import RateLimiter
from tests.support.bookings import book_ahead, withdraw
from tests.support.clients import raw

ONE_CALL = {"": 1}


@pytest.fixture
def new_limiter(server_clock, node):
    return lambda *limits, **options: RateLimiter(node.url, "sms", *limits, node_timeout=5, **options)


def test_admission_reports_the_remainder_of_the_tightest_limit(new_limiter, server_clock):
    rng = random.Random(1)
    limits = [(20, 60_000), (70, 300_000)]
    limiter = new_limiter(*[(count, ms / 1000) for count, ms in limits], blocking=False)
    granted = []

    def window_state(count, ms):
        inside = [(then, weight) for then, weight in granted if then > server_clock.ms - ms]
        reset_ms = inside[0][0] + ms - server_clock.ms if inside else 0
        return count - sum(weight for _, weight in inside), -reset_ms / 1000, count

    for _ in range(300):
        server_clock.ms += rng.choices([0, 1, 5000, 60_000, 280_000], [10, 10, 20, 2, 1])[0]
        weight = rng.randint(1, 3)
        fits = min(window_state(*limit) for limit in limits)[0] >= weight
        call = rng.choice([limiter.acquire, limiter.acquire, limiter.peek])

        admission = call(weight)
        if admission and call == limiter.acquire:
            granted.append((server_clock.ms, weight))

        assert bool(admission) == fits
        expected = min((window_state(*limit) for limit in limits), key=lambda state: state[:2])
        assert (admission.remaining, -admission.reset_after, admission.limit) == expected


def test_a_withdrawn_booking_frees_its_weight_in_all_keys(new_limiter, server_clock, node):
    limiter = new_limiter("5/min", quotas={"tokens": "100/min"})
    assert limiter.acquire(5, uses={"tokens": 10})
    server_clock.ms += 59_000
    heavy = {"": 3, "tokens": 60}
    first = book_ahead(limiter, heavy)
    server_clock.ms += 1
    assert book_ahead(limiter, {"": 1, "tokens": 30}).is_booked

    withdraw(limiter, heavy, first)

    server_clock.ms += 1000
    assert limiter.peek().remaining == 4
    assert limiter.peek(uses={"tokens": 70})
    assert not limiter.peek(uses={"tokens": 71})
    assert raw(node, "TTL", "sms") > 0


def test_due_booking_cannot_be_withdrawn(new_limiter, server_clock):
    limiter = new_limiter("1/min")
    assert limiter.acquire()
    server_clock.ms += 59_000
    booking = book_ahead(limiter, ONE_CALL)
    server_clock.ms += 1000

    withdraw(limiter, ONE_CALL, booking)

    assert limiter.peek().retry_after == 60


def test_bookings_are_short_term_and_go_to_the_longest_waiting_process(new_limiter, server_clock, node):
    limiter = new_limiter("1/min")
    assert [book_ahead(limiter, ONE_CALL).status for _ in range(3)] == ["DONE", "LATER", "LATER"]
    assert book_ahead(limiter, ONE_CALL, process=b"late", waited=1).status == "LATER"
    assert book_ahead(limiter, ONE_CALL, process=b"early", waited=5).status == "LATER"
    assert raw(node, "PEXPIRE", "redbolt_claim:{sms}", 60_000)

    server_clock.ms += 59_000

    assert book_ahead(limiter, ONE_CALL, process=b"late", waited=61).status == "LATER"
    assert book_ahead(limiter, ONE_CALL, process=b"early", waited=65).status == "BOOKED"
    assert not raw(node, "EXISTS", "redbolt_claim:{sms}")


def test_heavy_waiter_keeps_its_position_for_a_second_after_its_last_request(new_limiter, server_clock, node):
    limiter = new_limiter("5/min", blocking=False)
    assert limiter.acquire()
    for _ in range(3):
        assert book_ahead(limiter, {"": 5}).status == "LATER"
        server_clock.ms += 400
        assert not limiter.acquire()
    assert raw(node, "ZCARD", "sms") == 2
    server_clock.ms += 600
    assert limiter.acquire().remaining == 3


@pytest.mark.parametrize("is_quota", [False, True])
def test_added_longer_limit_does_not_count_deleted_bookings(new_limiter, server_clock, is_quota):
    def limiter(*limits):
        return new_limiter("99/min", quotas={"tokens": limits}) if is_quota else new_limiter(*limits)

    def call(limiter):
        return limiter.acquire(blocking=False, uses={"tokens": 1} if is_quota else None)

    before, after = limiter("9/min"), limiter("9/min", "6/h")
    for step_ms in [61_000] * 10 + [1] * 2:
        server_clock.ms += step_ms
        assert call(before)

    # Only the three calls of the current minute count.
    assert [bool(call(after)) for _ in range(4)] == [True, True, True, False]


@pytest.mark.parametrize(("weight", "last_call_ms"), [(1, 61_000), (5, 59_000), (5, 61_000)])
def test_added_longer_limit_counts_the_first_booking_if_none_was_deleted(
    new_limiter, server_clock, weight, last_call_ms
):
    before = new_limiter("9/min")
    assert before.acquire(weight)
    server_clock.ms += last_call_ms
    assert before.acquire()
    server_clock.ms += 2000

    assert new_limiter("8/h").peek().remaining == 8 - weight - 1
