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
