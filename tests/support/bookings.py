"""Books and withdraws times of a `RateLimiter` as the first waiter of a process does, but never sleeps."""

from redbolt._engine.drivers import run
from redbolt._limiter.keys import claim_key
from redbolt._limiter.requests import Requests


def _send(limiter, demand, *words):
    engine = limiter._lock._lock_engine
    requests = Requests(engine, limiter._lock, limiter._limiter_rules)
    return run(requests.execute(requests.arguments(demand, *words)), engine)


def book_ahead(limiter, demand, patience=None, *, process=b"one", waited=0):
    """Returns the answer of the script. In ``demand``, the weight has the empty name. Times are seconds."""
    patience_us = b"1e99" if patience is None else b"%d" % (patience * 1e6)
    claim = claim_key(limiter._lock._server_key)
    return _send(limiter, demand, b"wait", patience_us, b"%d" % (waited * 1e6), process, claim)


def withdraw(limiter, demand, answer):
    _send(limiter, demand, b"withdraw", b"%d" % answer.detail, b"%d" % answer.wait_us)
