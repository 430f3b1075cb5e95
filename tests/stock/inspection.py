"""What the tests of a `Stock` read directly from its server, and how they let reservations expire."""

import pytest
import redis

from tests.support.clients import eventually

HOLDS = "redbolt_stock:{stock:}:holds"
STATES = "redbolt_stock:{stock:}:articles"

AT_ONCE = 0.001
"""A time to live, in seconds, that ends a reservation without a wait worth mentioning."""


def data(server):
    """All that the server has, except receipts."""
    with redis.Redis.from_url(server.url) as client:
        return {key: client.dump(key) for key in client.keys("*") if b":receipt:" not in key}


def logged(server):
    """The entries of the log "changes", with their fields as text."""
    with redis.Redis.from_url(server.url, decode_responses=True) as client:
        return [fields for _, fields in client.xrange("changes")]


def refusal(kind, call, *arguments, **options):
    """The error of exactly this type that the call raises."""
    with pytest.raises(kind) as caught:
        call(*arguments, **options)
    assert type(caught.value) is kind
    return caught.value


def expire(stock, *ids):
    """Let reservations expire. Nothing puts their goods back meanwhile."""
    for id in ids:
        stock.extend(id, AT_ONCE)
    eventually(lambda: stock.order(ids[-1]).state == "expired", what="the reservations have expired")
