"""A `RateLimiter` grants the earliest time at which no window has more than its limit."""

import asyncio
import inspect
import random
from datetime import timedelta

import pytest

import redbolt
import redbolt.asyncio
from redbolt import RateLimited, RateLimiter
from redbolt._base.clock import now_ns
from tests.support.actors import each_api
from tests.support.bookings import book_ahead
from tests.support.clients import raw
from tests.support.monitor import Monitor
from tests.support.proxy import FaultProxy


@pytest.fixture
def new_limiter(actors, valkey):
    def make(*limits, url=valkey.url, **options):
        return actors.classes.RateLimiter(
            url, "sms", *limits, engine=actors.engine_kind, node_timeout=5, **options
        )

    return make


@pytest.fixture
def book(server_clock):
    """``book(limiter, weight)`` books without sleeping. Returns the booked time in ms; None if refused."""

    def call(limiter, weight=1, max_wait=None):
        reply = book_ahead(limiter, {"": weight}, max_wait)
        return server_clock.ms + reply.wait_us // 1000 if reply.is_booked else None

    return call


@each_api
def test_a_refusal_says_when_to_try_again_and_uses_up_nothing(new_limiter, valkey):
    limiter = new_limiter("3/h", "5/day")
    assert limiter.acquire(2)
    before = raw(valkey, "DUMP", "sms")
    for refusal in limiter.acquire(2, blocking=False), limiter.acquire(2, blocking_timeout=3000):
        assert not refusal
        assert 3500 < refusal.retry_after <= 3600
    assert raw(valkey, "DUMP", "sms") == before
    with limiter:
        pass
    with pytest.raises(RateLimited, match=r"'sms' is used up: try again in 3\d\d\d s") as caught:
        new_limiter("3/h", blocking_timeout=5).__enter__()
    assert 3500 < caught.value.retry_after <= 3600
    assert 86_000 < raw(valkey, "TTL", "sms") <= 86_401


@each_api
def test_waiter_sleeps_until_its_booked_time_without_polling(new_limiter, valkey):
    limiter = new_limiter("1/100ms")
    started_ns = now_ns()
    limiter.acquire()
    with Monitor(valkey) as monitor:
        assert all(limiter.acquire() for _ in range(3))
        assert now_ns() - started_ns >= 299_000_000
        requests = [arguments for arguments in monitor.seen() if arguments[0] == "EVALSHA"]
        assert 3 <= len(requests) <= 9  # a waiter that wakes late books again


@pytest.mark.parametrize("seed", range(6))
def test_each_booking_is_the_earliest_in_order_that_fits_all_windows(book, server_clock, node, seed):
    rng, booked = random.Random(seed), []
    limits = [(rng.randint(4, 8), 60_000), (rng.randint(10, 30), 300_000)]
    limiter = RateLimiter(node.url, "sms", *[(count, ms / 1000) for count, ms in limits], node_timeout=5)

    def fits(at, weight):
        return all(
            weight + sum(amount for then, amount in booked if then > at - ms) <= count for count, ms in limits
        )

    for _ in range(300):
        server_clock.ms += rng.choice([0, 0, 1, 10_000, 58_600, 59_999, 60_000, 100_000])
        weight, max_wait = rng.randint(1, 4), rng.choice([None, 0, 60])
        first = max(server_clock.ms, *[then for then, _ in booked[-1:]], 0)
        times = sorted({first, *[then + ms for then, _ in booked[-40:] for _, ms in limits]})
        earliest = next(at for at in times if at >= first and fits(at, weight))
        is_too_far = earliest > server_clock.ms + 1500
        if is_too_far or (max_wait is not None and earliest - server_clock.ms > 1000 * max_wait):
            assert book(limiter, weight, max_wait) is None
        else:
            assert book(limiter, weight, max_wait) == earliest
            booked.append((earliest, weight))
    assert raw(node, "ZCARD", "sms") < 60


def test_limiter_with_a_shorter_period_keeps_the_history_of_a_longer_period(book, server_clock, node):
    hourly = RateLimiter(node.url, "sms", "10/h", node_timeout=5)
    quick = RateLimiter(node.url, "sms", "10/s", node_timeout=5)
    started = book(hourly)
    for _ in range(9):
        server_clock.ms += 5000
        book(quick)
    assert raw(node, "TTL", "sms") > 3000
    server_clock.ms = started + 3_599_000
    assert book(hourly) == started + 3_600_000
    server_clock.ms += 7_200_000
    book(quick)
    assert raw(node, "TTL", "sms") < 3


def test_a_clock_that_is_set_back_blocks_nobody(book, server_clock, node):
    limiter = RateLimiter(node.url, "sms", "2/min", node_timeout=5)
    book(limiter)
    server_clock.ms -= 3_600_000
    assert book(limiter) == server_clock.ms
    assert limiter.peek().retry_after == 60


def test_large_weights_stay_exact(book, server_clock, node):
    limiter = RateLimiter(node.url, "bytes", (10**15, 60), node_timeout=5)
    started = server_clock.ms
    for minute in range(25):
        server_clock.ms = started + max(minute * 60_000 - 1000, 0)
        assert book(limiter, 10**15 - 1) == started + minute * 60_000


def test_limiter_decorates_sync_and_async_functions(valkey):
    for module in redbolt, redbolt.asyncio:
        limiter = module.RateLimiter(valkey.url, module.__name__, "2/h", blocking=False)

        @limiter
        def double(number):
            return 2 * number

        @limiter
        async def triple(number):
            return 3 * number

        assert inspect.iscoroutinefunction(triple)
        assert (double.__name__, double(2), asyncio.run(triple(2))) == ("double", 4, 6)
        for call in lambda: double(1), lambda: asyncio.run(triple(1)):
            with pytest.raises(RateLimited):
                call()
        with pytest.raises(TypeError, match=r"acquire\(weight\)"):
            limiter(5)


@each_api
def test_lost_reply_wastes_at_most_one_booking(new_limiter, valkey):
    with FaultProxy(valkey) as proxy:
        limiter = new_limiter("4/h", url=proxy.url, blocking=False)
        assert limiter.acquire()
        proxy.drop_reply("EVALSHA", "reset")
        assert [bool(limiter.acquire()) for _ in range(3)] == [True, True, False]


@pytest.mark.parametrize("command", [("SET", "sms", "token"), ("ZADD", "sms", 1, "member")])
def test_key_with_other_data_raises_setup_error_and_is_unchanged(new_limiter, valkey, command):
    raw(valkey, *command)
    with pytest.raises(redbolt.SetupError, match="cannot use 'sms'"):
        new_limiter("1/s").acquire()
    assert raw(valkey, "TTL", "sms") == -1


@pytest.mark.parametrize(
    ("limit", "expected"),
    [
        *[(text, [10, 1]) for text in ("10/s", "10/second", " 10 / Sec ", "10 per second", "10 requests/s")],
        *[(text, [1000, 60]) for text in ("1000/m", "1,000/min", "1_000 calls per minute")],
        ("5/10s", [5, 10]),
        ("5 per 2 hours", [5, 7200]),
        ((5, timedelta(days=1)), [5, 86_400]),
    ],
    ids=str,
)
def test_common_limit_formats_are_parsed(limit, expected):
    arguments = RateLimiter("redis://127.0.0.1:1", "sms", limit).__getstate__()["_limits"]
    assert [int(word) // 1_000_000 ** (at % 2) for at, word in enumerate(arguments)] == expected


@pytest.mark.parametrize(
    "limits",
    [(), ("10",), ("0/s",), ("-1/s",), ("1.5/s",), ("1/0s",), ("1/month",), (10, 60), (["1/s"],), ((1.5, 1),),
     ("1/s",) * 17, ("1/s; 9/h",), ("1" * 100_000,)],
    ids=lambda limits: str(limits)[:20],
)  # fmt: skip
def test_a_wrong_limit_is_refused(limits):
    with pytest.raises((TypeError, ValueError), match="limit"):
        RateLimiter("redis://127.0.0.1:1", "sms", *limits)


@pytest.mark.parametrize("weight", [0, -1, 11, 1.0, True])
def test_a_wrong_weight_is_refused(weight):
    with pytest.raises((TypeError, ValueError), match="weight"):
        RateLimiter("redis://127.0.0.1:1", "sms", "500/min", "10/s").acquire(weight)
