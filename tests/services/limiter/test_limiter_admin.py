"""`redbolt who`, `reset` and `unlock`, and `redbolt.admin`, on the keys of a rate limiter."""

import json
import struct

import pytest

import redbolt
from redbolt import RateLimiter, admin
from redbolt._services.limiter.keys import claim_key
from redbolt.local import LocalCluster
from tests.support.clients import raw
from tests.support.command_line import invoke

HOUR_US = 3_600_000_000


def use_with_quota(url, name):
    limiter = RateLimiter(url, name, "3/h", quotas={"tokens": "2k/day"}, blocking=False, node_timeout=5)
    return limiter.acquire(uses={"tokens": 1200})


def write_bookings(node, *bookings):
    """Store bookings, each given as (minutes from now, running total, period in hours)."""
    now = int(raw(node, "TIME")[0]) * 1_000_000
    for minutes, total, hours in bookings:
        at = now + minutes * 60_000_000
        period = hours * HOUR_US
        raw(node, "ZADD", "sms", total, struct.pack(">6d", at, total, min(at, now), 0, period, at + period))


def test_who_shows_a_limiter_unlock_keeps_it_and_reset_clears_it(node):
    limiter = RateLimiter(node.url, "sms", "5/h", blocking=False, node_timeout=5)
    assert limiter.acquire(2)
    assert limiter.acquire(3)

    row = json.loads(invoke(node.url, "who", "sms", "--json").stdout)
    left = pytest.approx(3600, abs=300)
    assert row["limiter"] == {
        "period": 3600,
        "bookings": 2,
        "used": 5,
        "ahead": 0,
        "booked_for": 0,
        "left": left,
    }
    assert (row["kind"], row["quotas"]) == (None, {})

    unlocked = invoke(node.url, "unlock", "sms", "--yes", "--force")
    assert unlocked.exit_code == 1
    assert "rate limiter, 5 used by 2 bookings in a period of 3600 s, ends in" in unlocked.stdout
    assert "redbolt reset" in unlocked.stdout
    assert not limiter.acquire()

    assert [invoke(node.url, "reset", "sms").exit_code for _ in range(2)] == [0, 1]
    assert limiter.acquire(5)


def test_who_omits_expired_bookings_and_counts_future_bookings_as_waiters(valkey):
    write_bookings(valkey, (-90, 100, 1), (-70, 101, 1), (-30, 103, 1), (10, 106, 1), (20, 110, 1))

    [held] = admin.who(valkey.url, "sms")

    booked_for = pytest.approx(1200, abs=300)
    assert held.limiter == {
        "period": 3600,
        "bookings": 3,
        "used": 9,
        "ahead": 2,
        "booked_for": booked_for,
        "left": None,
    }
    assert "2 waiting for up to" in str(held)


def test_a_longer_period_does_not_count_the_deleted_bookings(valkey):
    write_bookings(valkey, (-90, 5000, 1), (-1, 5002, 24))

    assert admin.who(valkey.url, "sms")[0].limiter["used"] == 2


@pytest.mark.parametrize("member", ["ann", "x" * 48, b"\xff" * 48, bytes(48)])
def test_unrelated_sorted_set_is_not_treated_as_a_limiter(valkey, member):
    raw(valkey, "ZADD", "scores", 0, member)

    assert str(admin.who(valkey.url, "scores")[0]) == "not a lock: the key holds a zset"
    assert not admin.reset(valkey.url, "scores")
    assert raw(valkey, "ZCARD", "scores") == 1


@pytest.mark.parametrize(("name", "other"), [("llm*", "llm2"), ("{shop}:llm", "{shop}:llm:ann")])
def test_who_and_reset_cover_quotas_but_skip_a_limiter_with_a_similar_name(valkey, name, other):
    assert use_with_quota(valkey.url, other)
    others_keys = set(raw(valkey, "KEYS", "*"))
    assert use_with_quota(valkey.url, name)

    [held] = admin.who(valkey.url, name)
    assert {quota: usage["used"] for quota, usage in held.quotas.items()} == {"tokens": 1200}
    assert "quota 'tokens': 1200 used by 1 booking in a period of 86400 s" in str(held)

    raw(valkey, "ZADD", claim_key(name.encode()), 1, "token")
    assert admin.reset(valkey.url, name)
    assert set(raw(valkey, "KEYS", "*")) == others_keys


def test_quota_name_with_a_colon_is_refused(valkey):
    with pytest.raises(ValueError, match="no colon: write 'ann_tokens'"):
        RateLimiter(valkey.url, "{shop}:llm", "3/h", quotas={"ann:tokens": "2k/day"})


def test_a_quota_that_has_outlived_the_key_of_its_limiter_is_reset(valkey):
    assert use_with_quota(valkey.url, "llm")
    raw(valkey, "DEL", "llm")

    assert admin.reset(valkey.url, "llm")
    assert raw(valkey, "KEYS", "*") == []


def test_reset_deletes_nothing_without_scan_permission(valkey):
    assert use_with_quota(valkey.url, "llm")
    raw(valkey, "ACL", "SETUSER", "limits", "on", ">secret", "+@all", "-scan", "~*")
    url = valkey.url.replace("//", "//limits:secret@")
    try:
        [held] = admin.who(url, "llm")
        assert (held.limiter["used"], held.quotas) == (1, None)
        assert invoke(url, "reset", "llm").exit_code == 69
        assert invoke(url, "reset", "report").exit_code == 1
    finally:
        raw(valkey, "ACL", "DELUSER", "limits")

    assert raw(valkey, "EXISTS", "llm") == 1


@pytest.mark.slow
def test_a_limiter_in_a_cluster_is_shown_and_reset():
    with LocalCluster(replicas=0, node_timeout=30) as cluster:
        try:
            for name in ("ann", "bob", "{shop}:llm"):
                assert use_with_quota(cluster.url, name)
                assert admin.who(cluster.url, name)[0].quotas["tokens"]["used"] == 1200
                assert admin.reset(cluster.url, name)
            assert [raw(server, "DBSIZE") for server in cluster] == [0, 0, 0]
        finally:
            redbolt.close()
