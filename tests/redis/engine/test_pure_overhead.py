"""The pure engine makes few Python calls for an uncontended lock."""

import pytest

from redbolt._base.clock import NEVER, now_ns
from redbolt._redis.clients.node import Node
from redbolt._redis.engine import Settings, engine_for
from redbolt._redis.protocol.commands import RELEASE
from redbolt._redis.pure import engine as pure
from redbolt._redis.pure.watchdog import WATCHDOG
from tests.support.clients import eventually
from tests.support.python_calls import python_calls
from tests.support.requests import Grant

SETTINGS = Settings(lease_ms=30_000, quorum=1, drift_ns=302_000_000, node_timeout_ns=10_000_000_000)


def test_acquire_renew_and_release_make_at_most_55_python_calls(valkey, monkeypatch):
    monkeypatch.setattr(pure, "_STALE_AFTER_NS", NEVER)  # a machine stall must not add calls
    engine = engine_for((Node.from_url(valkey.url),), "pure")

    def cycle():
        granted, released = engine.votes(), engine.votes()
        grant = Grant(1, now_ns(), now_ns() + 29_000_000_000)
        with python_calls() as calls:
            engine.attempt(granted, b"key", b"token", SETTINGS)
            engine.renew(b"key", b"token", SETTINGS, grant, NEVER).stop()
            engine.request(released, RELEASE, b"key", (b"token",), 1, SETTINGS.node_timeout_ns, 1)
        assert released.deleted == 1
        return calls

    eventually(lambda: 0 < len(cycle()) <= 55)  # the first cycles connect and start the watchdog


def calls_of_a_renewal(valkey, started_ns):
    engine = engine_for((Node.from_url(valkey.url),), "pure")
    with python_calls() as calls:
        engine.renew(
            b"key", b"token", SETTINGS, Grant(1, started_ns, started_ns + 29_000_000_000), NEVER
        ).stop()
    return calls


def test_idle_watchdog_publishes_a_finite_wake_up_time():
    def has_wake_up_time():
        wake_ns = WATCHDOG.wake_ns
        WATCHDOG.wake()  # starts the watchdog; a renewal that is due after wake_ns need not wake it
        return WATCHDOG._next_due() == NEVER and 0 < wake_ns < NEVER

    eventually(has_wake_up_time)


def test_a_new_lease_wakes_a_watchdog_that_has_slept_through_a_suspend(valkey):
    def renewal_wakes_watchdog():
        is_asleep = 0 < WATCHDOG.wake_ns < NEVER
        calls = calls_of_a_renewal(valkey, now_ns() + 3_600_000_000_000)
        return is_asleep and "Watchdog.wake" in calls and "Watchdog._start" not in calls

    eventually(renewal_wakes_watchdog)


@pytest.mark.parametrize("maybe_written", [0b111, 0b011])
@pytest.mark.parametrize("validity_s", [3, 29, 600])
def test_watchdog_is_scheduled_to_wake_before_a_new_renewal_is_due(
    valkeys, monkeypatch, maybe_written, validity_s
):
    engine = engine_for(tuple(Node.from_url(node.url) for node in valkeys[:3]), "pure")
    wake_times = {}
    monkeypatch.setattr(WATCHDOG, "wake_by", wake_times.setdefault)
    started_ns = now_ns()
    grant = Grant(maybe_written, started_ns, started_ns + validity_s * 1_000_000_000)
    renewal = engine.renew(b"key", b"token", SETTINGS, grant, NEVER)
    renewal.stop()
    assert started_ns < wake_times[renewal.scheduler] <= renewal.due_ns()
