"""The pure engine takes few Python calls for a lock that nobody else wants."""

import pytest

from redbolt._base.clock import NEVER, now_ns
from redbolt._engine import Settings, engine_for
from redbolt._pure import engine as pure
from redbolt._pure.watchdog import WATCHDOG
from redbolt._redis.commands import RELEASE
from redbolt.node import Node
from tests.support.clients import eventually
from tests.support.python_calls import python_calls
from tests.support.requests import Grant

SETTINGS = Settings(lease_ms=30_000, quorum=1, drift_ns=302_000_000, node_timeout_ns=10_000_000_000)


def test_an_attempt_its_renewal_and_its_release_take_few_calls(valkey, monkeypatch):
    monkeypatch.setattr(pure, "_STALE_AFTER_NS", NEVER)  # a pause of the machine must not add calls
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

    eventually(lambda: 0 < len(cycle()) <= 55)  # the first ones connect, and start the watchdog


def calls_of_a_renewal(valkey, started_ns):
    engine = engine_for((Node.from_url(valkey.url),), "pure")
    with python_calls() as calls:
        engine.renew(
            b"key", b"token", SETTINGS, Grant(1, started_ns, started_ns + 29_000_000_000), NEVER
        ).stop()
    return calls


def test_an_idle_watchdog_says_when_it_wakes_so_that_a_later_renewal_lets_it_sleep():
    def sleeps_with_an_end():
        wake_ns = WATCHDOG.wake_ns
        WATCHDOG.wake()  # starts it
        return WATCHDOG._next_due() == NEVER and 0 < wake_ns < NEVER

    eventually(sleeps_with_an_end)


def test_a_new_lease_wakes_a_watchdog_that_has_slept_through_a_suspend(valkey):
    def wakes_it():
        is_asleep = 0 < WATCHDOG.wake_ns < NEVER
        calls = calls_of_a_renewal(valkey, now_ns() + 3_600_000_000_000)
        return is_asleep and "Watchdog.wake" in calls and "Watchdog._start" not in calls

    eventually(wakes_it)


@pytest.mark.parametrize("maybe_written", [0b111, 0b011])
@pytest.mark.parametrize("validity_s", [3, 29, 600])
def test_the_watchdog_looks_at_a_new_lease_before_it_is_due(valkeys, monkeypatch, maybe_written, validity_s):
    engine = engine_for(tuple(Node.from_url(node.url) for node in valkeys[:3]), "pure")
    looks = {}
    monkeypatch.setattr(WATCHDOG, "wake_by", looks.setdefault)
    started_ns = now_ns()
    grant = Grant(maybe_written, started_ns, started_ns + validity_s * 1_000_000_000)
    renewal = engine.renew(b"key", b"token", SETTINGS, grant, NEVER)
    renewal.stop()
    assert started_ns < looks[renewal.scheduler] <= renewal.due_ns()
