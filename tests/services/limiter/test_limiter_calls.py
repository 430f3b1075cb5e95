"""The calls of a `RateLimiter` that do not wait: headers, `peek`, `reset`, quotas, and outages."""

import pickle

import pytest

import redbolt
from redbolt import Admission, RateLimited, RateLimiter
from redbolt.local import LocalNodes
from tests.support.actors import each_api
from tests.support.bookings import book_ahead
from tests.support.clients import raw


@pytest.fixture
def new_limiter(actors, valkey):
    def make(*limits, **options):
        options = {"engine": actors.engine_kind, "node_timeout": 5, "blocking": False} | options
        return actors.classes.RateLimiter(valkey.url, "llm", *limits, **options)

    return make


@each_api
def test_admission_and_rate_limited_error_provide_http_rate_limit_headers(new_limiter):
    limiter = new_limiter("9/day", "2/h")
    admission = limiter.acquire()
    assert admission == Admission()
    assert admission.headers == {
        "X-RateLimit-Limit": "2",
        "X-RateLimit-Remaining": "1",
        "X-RateLimit-Reset": "3600",
    }

    assert limiter.acquire()
    with pytest.raises(RateLimited) as caught:
        limiter.__enter__()
    headers = pickle.loads(pickle.dumps(caught.value)).headers
    assert headers["X-RateLimit-Remaining"] == "0"
    assert 3500 < int(headers["Retry-After"]) == int(headers["X-RateLimit-Reset"]) <= 3600


@each_api
def test_quotas_are_booked_together_or_not_at_all(new_limiter, valkey):
    limiter = new_limiter("3/h", quotas={"tokens": ["100/h", "1k/day"], "images": (1, 3600)})
    assert limiter.acquire(uses={"tokens": 60, "images": 0})
    assert not limiter.acquire(uses={"images": 1, "tokens": 41})
    assert limiter.peek(uses={"images": 1, "tokens": 40}).remaining == 2
    assert limiter.acquire(uses={"images": 1, "tokens": 40}).remaining == 1
    assert not limiter.peek(uses={"tokens": 1})

    limiter.reset()
    assert raw(valkey, "DBSIZE") == 0


@pytest.mark.parametrize("uses", [{"words": 1}, {"": 1}, {"tokens": 101}, {"tokens": -1}])
def test_invalid_uses_argument_raises_and_books_nothing(valkey, uses):
    limiter = RateLimiter(valkey.url, "llm", "3/h", quotas={"tokens": "100/h"})
    with pytest.raises(ValueError, match=r"quota|use of"):
        limiter.acquire(uses=uses)
    assert raw(valkey, "DBSIZE") == 0


def test_a_pickle_keeps_the_quotas(valkey):
    limiter = RateLimiter(
        valkey.url, "llm", "3/h", quotas={"tokens": "100/h"}, blocking=False, node_timeout=5
    )
    assert limiter.acquire(uses={"tokens": 60})
    assert not pickle.loads(pickle.dumps(limiter)).acquire(uses={"tokens": 60})


def test_waiter_with_permission_for_only_one_key_does_not_starve(valkey):
    commands = "eval evalsha zadd zrange zrangebyscore zremrangebyrank del pexpire time"
    raw(
        valkey,
        "ACL",
        "SETUSER",
        "narrow",
        "on",
        ">secret",
        "~sms",
        *[f"+{command}" for command in commands.split()],
    )
    try:
        limiter = RateLimiter(valkey.url.replace("://", "://narrow:secret@"), "sms", "2/h", node_timeout=5)
        requests = (2, 0), (1, 0), (1, 2), (2, 0), (2, 2)  # (weight, seconds already waited)
        statuses = [book_ahead(limiter, {"": weight}, waited=waited).status for weight, waited in requests]
        assert statuses == ["DONE", "LATER", "LATER", "LATER", "BOOKED"]
    finally:
        raw(valkey, "ACL", "DELUSER", "narrow")


def test_only_a_blocking_acquire_retries_during_an_outage(monkeypatch):
    backoffs = []
    with LocalNodes(1) as nodes:
        limiter = RateLimiter(nodes[0].url, "sms", "10/s", node_timeout=5)
        nodes[0].kill()

        def start_at_third_backoff(until_ns):
            backoffs.append(until_ns)
            if len(backoffs) == 3:
                nodes[0].start()

        monkeypatch.setattr("redbolt._redis.engine.drivers.sleep_until", start_at_third_backoff)
        with pytest.raises(redbolt.NodesUnavailable):
            limiter.acquire(blocking=False)
        assert not backoffs
        assert limiter.acquire(blocking_timeout=60)
