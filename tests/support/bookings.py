"""Books and withdraws `RateLimiter` time slots as a process's first waiter does, but without sleeping."""

from redbolt._redis.engine.drivers import run
from redbolt._services.limiter.keys import claim_key
from redbolt._services.limiter.requests import Requests


def _send(limiter, demand, *arguments):
    engine = limiter._lock._lock_engine
    requests = Requests(engine, limiter._lock, limiter._limiter_rules)
    return run(requests.execute(requests.arguments(demand, *arguments)), engine)


def book_ahead(limiter, demand, timeout=None, *, process=b"one", waited=0):
    """Book a time slot, and return the script's reply. ``demand[""]`` is the weight. Times are in seconds."""
    timeout_us = b"1e99" if timeout is None else b"%d" % (timeout * 1e6)
    claim = claim_key(limiter._lock._server_key)
    return _send(limiter, demand, b"wait", timeout_us, b"%d" % (waited * 1e6), process, claim)


def withdraw(limiter, demand, reply):
    _send(limiter, demand, b"withdraw", b"%d" % reply.detail, b"%d" % reply.wait_us)
