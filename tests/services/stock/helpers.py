"""Helpers that read a `Stock`'s data directly from its server, and that let reservations expire."""

import pytest
import redis

from redbolt._base.evictions import eviction_check_for
from redbolt._services.stock.history import history_for
from tests.support.clients import eventually

HOLDS_KEY = "redbolt_stock:{stock:}:holds"
STATES_KEY = "redbolt_stock:{stock:}:articles"

MIN_TTL = 0.001
"""A TTL, in seconds, with which a reservation expires almost immediately."""


def dump_keys(server):
    """Return a dump of all keys on the server, except receipts."""
    with redis.Redis.from_url(server.url) as client:
        return {key: client.dump(key) for key in client.keys("*") if b":receipt:" not in key}


def log_entries(server):
    """The entries of the log "changes", with their fields as text."""
    with redis.Redis.from_url(server.url, decode_responses=True) as client:
        return [fields for _, fields in client.xrange("changes")]


def assert_raises(error_type, call, *arguments, **options):
    """Assert that the call raises exactly this type of error, and return the error."""
    with pytest.raises(error_type) as caught:
        call(*arguments, **options)
    assert type(caught.value) is error_type
    return caught.value


def expire(stock, *ids):
    """Let reservations expire, without running a call that returns their items to the count."""
    for id in ids:
        stock.extend(id, MIN_TTL)
    eventually(lambda: stock.order(ids[-1]).state == "expired", what="the reservations have expired")


def in_new_process(make_stock):
    """Return a stock that knows nothing of what other stocks have done or checked, as in another process."""
    make_stock()._lock._lock_profile.stocks.clear()
    history_for.cache_clear()
    eviction_check_for.cache_clear()
    return make_stock()
