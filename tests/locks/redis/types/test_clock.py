"""Both engines and all locks share one clock. Tests can advance it, which wakes sleeping threads."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

import pytest

import redbolt
from redbolt._base import clock as _clock
from redbolt._base.clock import now_ns
from redbolt._redis.protocol.quorum import FAULT, GRANTED
from tests.support.clients import LONG_NODE_TIMEOUT, SLACK, eventually, raw
from tests.support.requests import InBackground, attempt, by_command, causes, node_votes
from tests.support.resp import OK
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import ignore_rest
from tests.support.timing_checks import timing_check

AdvanceClock = Callable[[float], None]
HOUR = 3600.0
NEAR_CLOCK_MAX = 0.95 * _clock.NEVER / 1e9  # seconds: near the end of the range of the clock
SCHEDULING_DELAY = 0.15 * SLACK


def test_both_engines_read_the_clock_of_the_library(engine_of, clock: AdvanceClock) -> None:
    with ScriptedNode(answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        for jump in (0.0, HOUR, 100 * HOUR, NEAR_CLOCK_MAX):
            clock(jump)
            before = now_ns()
            votes = attempt(engine, token=None, lease=10.0)
            assert before <= votes.started_ns <= votes.ended_ns <= now_ns()
            assert votes.verdict == GRANTED
            assert votes.valid_until_ns == votes.started_ns + 10_000_000_000 - 102_000_000


@pytest.mark.parametrize("base", [0.0, HOUR, NEAR_CLOCK_MAX])
def test_validity_follows_the_clock(engine_kind: str, valkey, clock: AdvanceClock, base: float) -> None:
    clock(base)
    lock = redbolt.Lock(valkey.url, "name", timeout=HOUR, engine=engine_kind)
    assert lock.acquire()
    drift = HOUR * 0.01 + 0.002
    assert HOUR - drift - 1 < lock.left() <= HOUR - drift
    clock(HOUR - drift - 10)
    assert lock.held
    assert 0 < lock.left() <= 10
    assert lock.extend(HOUR, replace_ttl=True)
    assert HOUR - drift - 1 < lock.left() <= HOUR - drift
    clock(HOUR)
    assert not lock.held
    assert lock.left() == 0.0
    with pytest.raises(redbolt.LockLost):
        lock.extend(10)
    assert raw(valkey, "PTTL", "name") > 1000, (
        "moving the library's clock should not affect the TTL on the server"
    )
    lock.release()  # the token is still there, so no other client has acquired the lock
    assert raw(valkey, "EXISTS", "name") == 0


@pytest.mark.parametrize("base", [0.0, HOUR, NEAR_CLOCK_MAX])
def test_a_tracking_waiter_retries_when_the_lease_expires_by_the_local_clock(
    engine_kind: str, valkey, clock: AdvanceClock, base: float
) -> None:
    clock(base)
    raw(valkey, "SET", "name", "somebody else", "PX", 1_000_000)
    lock = redbolt.Lock(valkey.url, "name", timeout=10 * HOUR, engine=engine_kind, waiting="tracking")
    raw(valkey, "CONFIG", "RESETSTAT")
    waiting = InBackground(lock.acquire)
    eventually(lambda: call_count(valkey, "pttl"))
    time.sleep(0.02)
    assert attempt_count(valkey) == 1
    for _ in range(5):  # at the first jump the TTL may not be known yet
        clock(1001.0)
        try:
            eventually(lambda: attempt_count(valkey) > 1, 0.2)
        except AssertionError:
            continue
        break
    assert 2 <= attempt_count(valkey) <= 3
    assert waiting.is_alive()  # the server's clock does not jump
    raw(valkey, "DEL", "name")
    assert waiting.result() is True


def call_count(node, name: str) -> int:
    return raw(node, "INFO", "commandstats").get(f"cmdstat_{name}", {}).get("calls", 0)


def attempt_count(node) -> int:
    return call_count(node, "set")


@pytest.mark.timing
def test_clock_jump_times_out_a_pending_request(engine_of, clock: AdvanceClock) -> None:
    with ScriptedNode([ignore_rest()], answer=lambda argv: None) as node:
        engine = engine_of(node.url)
        waiting = InBackground(lambda: attempt(engine, limit=HOUR))
        eventually(lambda: node.received("SET"))
        started = time.monotonic()
        clock(HOUR * SLACK + 1)
        votes = waiting.result()
        with timing_check():
            assert time.monotonic() - started < 0.1 * SLACK + SCHEDULING_DELAY
        assert node_votes(votes) == [FAULT]
        assert causes(votes)[0].startswith("no answer within")
        engine.close()


@pytest.mark.timing
@pytest.mark.parametrize("base", [0.0, NEAR_CLOCK_MAX])
def test_a_resumed_node_is_used_again_with_a_large_clock_value(
    engine_kind: str, valkeys, clock: AdvanceClock, base: float
) -> None:
    clock(base)
    lock = redbolt.RedLock(
        [node.url for node in valkeys], "name", timeout=10, engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT
    )
    valkeys[0].pause()
    for _ in range(3):
        assert lock.acquire(blocking=False)
        lock.release()
    valkeys[0].resume()
    engine = lock._lock_engine

    def all_nodes_grant() -> bool:
        votes = attempt(engine, b"other", None, quorum=5, limit=0.1)
        return votes.verdict == GRANTED

    eventually(all_nodes_grant)


def test_now_ns_counts_real_time_and_follows_a_clock_jump(clock: AdvanceClock) -> None:
    real, before = time.monotonic_ns(), now_ns()
    time.sleep(0.05)
    after, real_after = now_ns(), time.monotonic_ns()
    assert 30_000_000 < after - before < real_after - real + 20_000_000  # a coarse clock ticks every 16 ms
    clock(HOUR)
    assert now_ns() - after >= HOUR * 1e9


def test_clock_jump_wakes_sleeping_threads(clock: AdvanceClock) -> None:
    done = threading.Event()

    def sleep() -> None:
        _clock.sleep_until(now_ns() + int(HOUR * 1e9))
        done.set()

    sleeper = InBackground(sleep)
    time.sleep(0.01)
    clock(HOUR / 2)
    assert not done.wait(0.02)
    clock(HOUR / 2 + 1)
    assert done.wait(5 * SLACK)
    sleeper.result()
