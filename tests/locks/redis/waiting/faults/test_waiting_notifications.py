"""Waiting when notifications come too early or not at all, and when keys disappear.

A waiter must acquire the lock soon after it becomes free, instead of sleeping until its deadline.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator

import pytest

import redbolt
from redbolt.local import LocalNodes
from tests.locks.redis.waiting.faults.helpers import MAX_WAKE_DELAY, TOLERANCE, HoldingProxies, parametrize
from tests.support.clients import SLACK, eventually, raw
from tests.support.deployments import (
    NAME,
    Deployment,
    command_calls,
    take_and_release,
)
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check


@pytest.fixture
def holding(lock_type: str, engine_kind: str, nodes: LocalNodes) -> Iterator[HoldingProxies]:
    with HoldingProxies(lock_type, engine_kind, list(nodes)) as created:
        yield created


# ---- a release between the refused attempt and the start of tracking ----


@parametrize("trigger", [b"HELLO", b"TRACKING", b"PTTL"])
# Guards against the bug reported in ionelmc/python-redis-lock 71.
def test_release_before_tracking_starts_is_noticed(holding: HoldingProxies, trigger: bytes) -> None:
    any_deployment = holding.deployment
    holding.warm_up()
    any_deployment.take()
    for proxy in holding.proxies:
        proxy.hold_from(trigger)
    waiting = InBackground(lambda: take_and_release(any_deployment.lock()))
    eventually(
        lambda: any(proxy.is_holding for proxy in holding.proxies),
        what="the waiter's request to listen is held back",
    )
    any_deployment.free()
    for proxy in holding.proxies:
        proxy.clear_faults()
        proxy.hold_from(b"")
    freed = time.monotonic()
    outcome = waiting.result()
    assert outcome.granted
    assert outcome.at - freed < MAX_WAKE_DELAY


@parametrize("lock_type", ["ReentrantLock"], indirect=True)
@parametrize("trigger", [b"HELLO", b"SUBSCRIBE", b"PTTL"])
def test_release_before_the_waiter_subscribes_is_noticed(holding: HoldingProxies, trigger: bytes) -> None:
    any_deployment, (proxy,) = holding.deployment, holding.proxies
    holding.warm_up()
    any_deployment.take()
    proxy.hold_from(trigger)
    waiting = InBackground(lambda: take_and_release(any_deployment.lock(waiting="channel")))
    eventually(lambda: proxy.is_holding, what="the waiter's request to listen is held back")
    any_deployment.free()
    proxy.clear_faults()
    freed = time.monotonic()
    assert waiting.result().at - freed < MAX_WAKE_DELAY


def test_a_release_between_an_attempt_and_its_ttl_query_is_noticed(holding: HoldingProxies) -> None:
    """The attempt and PTTL are pipelined, but the server may run another client's release between them."""
    any_deployment = holding.deployment
    any_deployment.take()
    waiting = any_deployment.waiter()
    time.sleep(0.1)  # lets the waiter finish querying all nodes
    for proxy in holding.proxies:
        proxy.hold_from(b"PTTL")
    any_deployment.take(token="somebody faster")
    eventually(lambda: any(proxy.is_holding for proxy in holding.proxies))
    any_deployment.free()
    for proxy in holding.proxies:
        proxy.clear_faults()
        proxy.hold_from(b"")
    freed = time.monotonic()
    assert waiting.result().at - freed < MAX_WAKE_DELAY


def test_release_while_the_ttl_reply_is_in_flight_is_noticed(holding: HoldingProxies) -> None:
    any_deployment = holding.deployment
    holding.warm_up()
    any_deployment.take()
    ttl_query_count = any_deployment.ttl_query_count()
    for proxy in holding.proxies:
        proxy.delay(down=0.02)
    waiting = InBackground(lambda: take_and_release(any_deployment.lock(node_timeout=2)))
    eventually(lambda: any_deployment.ttl_query_count() > ttl_query_count)
    freed = any_deployment.free()
    assert waiting.result().at - freed < MAX_WAKE_DELAY


# ---- lost notifications ----


@pytest.mark.timing
@parametrize("ttl_ms", [20_000, None])
def test_waiter_notices_a_release_if_the_notification_is_lost(holding: HoldingProxies, ttl_ms) -> None:
    """As a safety net, the waiter also polls the nodes once a second."""
    any_deployment = holding.deployment
    any_deployment.take(ttl_ms=ttl_ms)
    waiting = any_deployment.waiter()
    holding.mute()
    freed = any_deployment.free()
    outcome = waiting.result()
    with timing_check():
        assert outcome.at - freed < 1 + MAX_WAKE_DELAY


# ---- the end of a lease ----


@pytest.fixture(scope="module")
def lazy_expiry_nodes(server: str | None) -> Iterator[LocalNodes]:
    """Servers with active expiry disabled, which send no notification when a key's TTL runs out."""
    with LocalNodes(5, server=server, config=["--enable-debug-command", "yes"]) as created:
        for node in created:
            raw(node, "DEBUG", "SET-ACTIVE-EXPIRE", "0")
        yield created


@pytest.mark.timing
def test_waiter_acquires_at_lease_expiry_without_a_notification(
    lock_type: str, engine_kind: str, lazy_expiry_nodes: LocalNodes
) -> None:
    for node in lazy_expiry_nodes:
        raw(node, "FLUSHALL")
    with Deployment(lock_type, engine_kind, list(lazy_expiry_nodes)) as any_deployment:
        delays = []
        for _ in range(3):
            earliest = time.monotonic() + 0.3
            any_deployment.take(ttl_ms=300)
            expires_at = time.monotonic() + 0.3
            outcome = any_deployment.waiter(any_deployment.lock()).result()
            assert outcome.granted
            assert outcome.at > earliest - 0.02
            delays.append(outcome.at - expires_at)
        with timing_check():
            assert min(delays) < 0.06 * SLACK
            assert max(delays) < 0.3 * SLACK


# ---- changes by an administrator ----


REMOVALS: dict[str, list[str]] = {
    "FLUSHALL": ["FLUSHALL"],
    "FLUSHDB": ["FLUSHDB", "ASYNC"],
    "DEL": ["DEL", NAME],
    "UNLINK": ["UNLINK", NAME],
    "PEXPIRE": ["PEXPIRE", NAME, "0"],
    "RENAME": ["RENAME", NAME, "other"],
}


@parametrize("how", REMOVALS)
def test_waiter_wakes_if_an_administrator_removes_the_key(any_deployment: Deployment, how: str) -> None:
    any_deployment.take()
    waiting = any_deployment.waiter()
    started = time.monotonic()
    any_deployment.other_client.ask(REMOVALS[how])
    assert waiting.result().at - started < MAX_WAKE_DELAY


@pytest.mark.timing
def test_a_waiter_follows_changes_of_the_ttl(any_deployment: Deployment) -> None:
    """A key without a TTL gets one, loses it, and gets a shorter one."""
    any_deployment.take(ttl_ms=None)
    waiting = any_deployment.waiter()
    any_deployment.renew(20_000)
    time.sleep(0.05)
    any_deployment.other_client.ask(["PERSIST", NAME])
    time.sleep(0.05)
    assert waiting.is_alive()
    any_deployment.renew(300)
    expires_at = time.monotonic() + 0.3
    outcome = waiting.result()
    assert outcome.granted
    with timing_check():
        assert outcome.at - expires_at < 0.1 + TOLERANCE


@parametrize("lock_type", ["Lock", "RedLock"], indirect=True)
def test_waiter_warns_once_and_waits_if_the_key_has_another_type(
    any_deployment: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    any_deployment.other_client.ask(["LPUSH", NAME, "item"])
    waiting = any_deployment.waiter()
    eventually(lambda: caplog.messages)
    assert "its key holds a list" in caplog.messages[0]
    assert waiting.is_alive()
    started = time.monotonic()
    any_deployment.other_client.ask(["DEL", NAME])
    assert waiting.result().at - started < MAX_WAKE_DELAY
    assert len(caplog.messages) == 1


@pytest.mark.timing
@parametrize(
    ("value", "warning"),
    [("5", "holds '5' and never expires"), ("x\n" * 99, "x\\n...' and never"), ("0123456789abcdef" * 2, "")],
    ids=["a number", "a long text", "a token of redis-py"],
)
@parametrize("lock_type", ["Lock", "RedLock"], indirect=True)
def test_waiter_warns_if_the_lock_key_holds_application_data(any_deployment, caplog, clock, value, warning):
    any_deployment.take(ttl_ms=None, token=value)
    waiting = any_deployment.waiter()
    clock(1)
    eventually(lambda: all(command_calls(server, "GETRANGE") for server in any_deployment.servers))
    eventually(lambda: caplog.messages or not warning)
    with (
        pytest.raises(redbolt.LockTimeout, match=re.escape(warning or "somebody")),
        any_deployment.lock(blocking=False),
    ):
        pass
    any_deployment.free()
    assert waiting.result().granted
    with timing_check():
        assert [warning in message for message in caplog.messages] == [True] * bool(warning)


@parametrize("lock_type", ["ReentrantLock"], indirect=True)
def test_reentrant_waiter_warns_and_waits_if_the_key_is_a_string(
    any_deployment: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    any_deployment.other_client.ask(["SET", NAME, "x"])
    waiting = any_deployment.waiter()
    eventually(lambda: caplog.messages)
    assert "its key holds a string" in caplog.messages[0]
    started = time.monotonic()
    any_deployment.other_client.ask(["DEL", NAME])
    assert waiting.result().at - started < MAX_WAKE_DELAY
