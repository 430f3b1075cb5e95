"""Waiting when notifications come too early or not at all, and when keys disappear.

A waiter acquires the lock when it is free, or a moment later, and never only at its deadline.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator

import pytest

import redbolt
from redbolt.local import LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.deployments import (
    NAME,
    Deployment,
    command_calls,
    take_and_release,
)
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check
from tests.waiting.faults.helpers import SOON, E, Front, only


@pytest.fixture
def front(lock_type: str, engine_kind: str, nodes: LocalNodes) -> Iterator[Front]:
    with Front(lock_type, engine_kind, list(nodes)) as made:
        yield made


# ---- a release between the refused attempt and the start of tracking ----


@only("word", [b"HELLO", b"TRACKING", b"PTTL"])
def test_a_release_before_it_listens(front: Front, word: bytes) -> None:  # ionelmc/python-redis-lock 71
    anywhere = front.deployment
    front.warm_up()
    anywhere.take()
    for door in front.doors:
        door.hold_from(word)
    waiting = InBackground(lambda: take_and_release(anywhere.lock()))
    eventually(lambda: any(door.holds for door in front.doors), what="it is about to listen")
    anywhere.free()
    for door in front.doors:
        door.clear_faults()
        door.hold_from(b"")
    freed = time.monotonic()
    outcome = waiting.result()
    assert outcome.granted
    assert outcome.at - freed < SOON


@only("lock_type", ["ReentrantLock"], indirect=True)
@only("word", [b"HELLO", b"SUBSCRIBE", b"PTTL"])
def test_a_release_before_it_listens_to_a_channel(front: Front, word: bytes) -> None:
    anywhere, (door,) = front.deployment, front.doors
    front.warm_up()
    anywhere.take()
    door.hold_from(word)
    waiting = InBackground(lambda: take_and_release(anywhere.lock(waiting="channel")))
    eventually(lambda: door.holds, what="it is about to listen")
    anywhere.free()
    door.clear_faults()
    freed = time.monotonic()
    assert waiting.result().at - freed < SOON


def test_a_release_between_an_attempt_and_its_ttl_query_is_noticed(front: Front) -> None:
    """Both commands are sent together, but a server may run others in between."""
    anywhere = front.deployment
    anywhere.take()
    waiting = anywhere.waiter()
    time.sleep(0.1)  # until it has checked all nodes
    for door in front.doors:
        door.hold_from(b"PTTL")
    anywhere.take(token="somebody faster")
    eventually(lambda: any(door.holds for door in front.doors))
    anywhere.free()
    for door in front.doors:
        door.clear_faults()
        door.hold_from(b"")
    freed = time.monotonic()
    assert waiting.result().at - freed < SOON


def test_a_release_while_the_answer_is_on_its_way(front: Front) -> None:
    anywhere = front.deployment
    front.warm_up()
    anywhere.take()
    ttl_query_count = anywhere.ttl_query_count()
    for door in front.doors:
        door.delay(down=0.02)
    waiting = InBackground(lambda: take_and_release(anywhere.lock(node_timeout=2)))
    eventually(lambda: anywhere.ttl_query_count() > ttl_query_count)
    freed = anywhere.free()
    assert waiting.result().at - freed < SOON


# ---- lost notifications ----


@pytest.mark.timing
@only("ttl_ms", [20_000, None])
def test_a_message_that_gets_lost(front: Front, ttl_ms) -> None:
    """The nodes are asked again every second."""
    anywhere = front.deployment
    anywhere.take(ttl_ms=ttl_ms)
    waiting = anywhere.waiter()
    front.mute()
    freed = anywhere.free()
    outcome = waiting.result()
    with timing_check():
        assert outcome.at - freed < 1 + SOON


# ---- the end of a lease ----


@pytest.fixture(scope="module")
def lazy(server: str | None) -> Iterator[LocalNodes]:
    """Servers that delete an expired key only when it is accessed, and so do not report its end."""
    with LocalNodes(5, server=server, config=["--enable-debug-command", "yes"]) as made:
        for node in made:
            raw(node, "DEBUG", "SET-ACTIVE-EXPIRE", "0")
        yield made


@pytest.mark.timing
def test_the_end_of_a_lease_needs_no_message(lock_type: str, engine_kind: str, lazy: LocalNodes) -> None:
    for node in lazy:
        raw(node, "FLUSHALL")
    with Deployment(lock_type, engine_kind, list(lazy)) as anywhere:
        late = []
        for _ in range(3):
            earliest = time.monotonic() + 0.3
            anywhere.take(ttl_ms=300)
            ends = time.monotonic() + 0.3
            outcome = anywhere.waiter(anywhere.lock()).result()
            assert outcome.granted
            assert outcome.at > earliest - 0.02
            late.append(outcome.at - ends)
        with timing_check():
            assert min(late) < 0.06 * SLACK
            assert max(late) < 0.3 * SLACK


# ---- changes by an administrator ----


ENDS: dict[str, list[str]] = {
    "FLUSHALL": ["FLUSHALL"],
    "FLUSHDB": ["FLUSHDB", "ASYNC"],
    "DEL": ["DEL", NAME],
    "UNLINK": ["UNLINK", NAME],
    "PEXPIRE": ["PEXPIRE", NAME, "0"],
    "RENAME": ["RENAME", NAME, "other"],
}


@only("how", ENDS)
def test_the_key_is_removed_by_hand(anywhere: Deployment, how: str) -> None:
    anywhere.take()
    waiting = anywhere.waiter()
    started = time.monotonic()
    anywhere.other_client.ask(ENDS[how])
    assert waiting.result().at - started < SOON


@pytest.mark.timing
def test_a_waiter_follows_changes_of_the_ttl(anywhere: Deployment) -> None:
    """A key without a TTL gets one, loses it, and gets a shorter one."""
    anywhere.take(ttl_ms=None)
    waiting = anywhere.waiter()
    anywhere.renew(20_000)
    time.sleep(0.05)
    anywhere.other_client.ask(["PERSIST", NAME])
    time.sleep(0.05)
    assert waiting.is_alive()
    anywhere.renew(300)
    ends = time.monotonic() + 0.3
    outcome = waiting.result()
    assert outcome.granted
    with timing_check():
        assert outcome.at - ends < 0.1 + E


@only("lock_type", ["Lock", "RedLock"], indirect=True)
def test_a_key_of_another_type(anywhere: Deployment, caplog: pytest.LogCaptureFixture) -> None:
    anywhere.other_client.ask(["LPUSH", NAME, "item"])
    waiting = anywhere.waiter()
    eventually(lambda: caplog.messages)
    assert "its key holds a list" in caplog.messages[0]
    assert waiting.is_alive()
    started = time.monotonic()
    anywhere.other_client.ask(["DEL", NAME])
    assert waiting.result().at - started < SOON
    assert len(caplog.messages) == 1


@pytest.mark.timing
@only(
    ("value", "said"),
    [("5", "holds '5' and never expires"), ("x\n" * 99, "x\\n...' and never"), ("0123456789abcdef" * 2, "")],
    ids=["a number", "a long text", "a token of redis-py"],
)
@only("lock_type", ["Lock", "RedLock"], indirect=True)
def test_a_lock_that_is_named_like_its_data(anywhere, caplog, clock, value, said):
    anywhere.take(ttl_ms=None, token=value)
    waiting = anywhere.waiter()
    clock(1)
    eventually(lambda: all(command_calls(server, "GETRANGE") for server in anywhere.servers))
    eventually(lambda: caplog.messages or not said)
    with (
        pytest.raises(redbolt.LockTimeout, match=re.escape(said or "somebody")),
        anywhere.lock(blocking=False),
    ):
        pass
    anywhere.free()
    assert waiting.result().granted
    with timing_check():
        assert [said in message for message in caplog.messages] == [True] * bool(said)


@only("lock_type", ["ReentrantLock"], indirect=True)
def test_a_plain_key_where_a_hash_should_be(anywhere: Deployment, caplog: pytest.LogCaptureFixture) -> None:
    anywhere.other_client.ask(["SET", NAME, "x"])
    waiting = anywhere.waiter()
    eventually(lambda: caplog.messages)
    assert "its key holds a string" in caplog.messages[0]
    started = time.monotonic()
    anywhere.other_client.ask(["DEL", NAME])
    assert waiting.result().at - started < SOON
