"""What the script of a `RateLimiter` reports, books ahead and takes back, by a clock that the test moves."""

import random

import pytest

from redbolt import RateLimiter
from tests.support.bookings import book_ahead, withdraw
from tests.support.clients import raw

ONE = {"": 1}


@pytest.fixture
def new_limiter(server_clock, node):
    return lambda *limits, **options: RateLimiter(node.url, "sms", *limits, node_timeout=5, **options)


def test_what_is_left_is_that_of_the_tightest_limit(new_limiter, server_clock):
    chance = random.Random(1)
    limits = [(20, 60_000), (70, 300_000)]
    limiter = new_limiter(*[(count, ms / 1000) for count, ms in limits], blocking=False)
    granted = []

    def standing(count, ms):
        inside = [(then, weight) for then, weight in granted if then > server_clock.ms - ms]
        reset_ms = inside[0][0] + ms - server_clock.ms if inside else 0
        return count - sum(weight for _, weight in inside), -reset_ms / 1000, count

    for _ in range(300):
        server_clock.ms += chance.choices([0, 1, 5000, 60_000, 280_000], [10, 10, 20, 2, 1])[0]
        weight = chance.randint(1, 3)
        fits = min(standing(*limit) for limit in limits)[0] >= weight
        call = chance.choice([limiter.acquire, limiter.acquire, limiter.peek])

        admission = call(weight)
        if admission and call == limiter.acquire:
            granted.append((server_clock.ms, weight))

        assert bool(admission) == fits
        expected = min((standing(*limit) for limit in limits), key=lambda one: one[:2])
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


def test_a_booking_whose_time_has_come_stays(new_limiter, server_clock):
    limiter = new_limiter("1/min")
    assert limiter.acquire()
    server_clock.ms += 59_000
    booking = book_ahead(limiter, ONE)
    server_clock.ms += 1000

    withdraw(limiter, ONE, booking)

    assert limiter.peek().retry_after == 60


def test_no_booking_lies_far_ahead_and_the_longest_waiter_gets_the_next(new_limiter, server_clock, node):
    limiter = new_limiter("1/min")
    assert [book_ahead(limiter, ONE).status for _ in range(3)] == ["DONE", "LATER", "LATER"]
    assert book_ahead(limiter, ONE, process=b"late", waited=1).status == "LATER"
    assert book_ahead(limiter, ONE, process=b"early", waited=5).status == "LATER"
    assert raw(node, "PEXPIRE", "redbolt_claim:{sms}", 60_000)

    server_clock.ms += 59_000

    assert book_ahead(limiter, ONE, process=b"late", waited=61).status == "LATER"
    assert book_ahead(limiter, ONE, process=b"early", waited=65).status == "BOOKED"
    assert not raw(node, "EXISTS", "redbolt_claim:{sms}")


def test_a_large_waiter_keeps_its_place_for_a_second_after_its_last_request(new_limiter, server_clock, node):
    limiter = new_limiter("5/min", blocking=False)
    assert limiter.acquire()
    for _ in range(3):
        assert book_ahead(limiter, {"": 5}).status == "LATER"
        server_clock.ms += 400
        assert not limiter.acquire()
    assert raw(node, "ZCARD", "sms") == 2
    server_clock.ms += 600
    assert limiter.acquire().remaining == 3
