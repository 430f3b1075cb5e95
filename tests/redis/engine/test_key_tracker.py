"""A key tracker reports changes of keys, messages on channels, and TTLs, however the server sends them."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from redbolt._base.clock import now_ns
from redbolt._redis.engine import Event
from redbolt._redis.engine.contract import (
    KEY_CHANGED,
    MAX_KEY,
    MAX_REPLY,
    NODE_READY,
    TRACKING_LOST,
    TTL_REPORTED,
)
from redbolt._redis.protocol.commands import TTL
from redbolt._redis.protocol.quorum import FAULT, NO, YES
from redbolt.local import LocalNode
from tests.support.clients import eventually, fd_count, raw
from tests.support.event_loops import on_linux, packet_count, received_commands
from tests.support.key_trackers import (
    LONG_TIMEOUT_NS,
    SECOND_NS,
    TOLERANCE,
    TOPIC,
    can_track,
    has_no_events,
    key_changed_event,
    next_events,
    scripted_tracking_node,
    track_key,
    tracking_clients,
    ttl_event,
)
from tests.support.requests import KEY, TOKEN, attempt, by_command, causes, node_votes, send_request
from tests.support.resp import NIL, OK, error, push
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import (
    Argv,
    Step,
    bytewise,
    expect,
    handshake,
    ignore_rest,
    send,
    split,
)
from tests.support.timing_checks import timing_check

# ---- key ids and TTLs ----


def test_key_ids_are_stable_distinct_and_nonzero(engine_of) -> None:
    engine = engine_of("redis://127.0.0.1:1")
    keys = [b"", b"a", b"b", b"\0", b"name" * 100, bytes(range(256)), b"k" * MAX_KEY]
    key_ids = [engine.key_id(key) for key in keys]
    assert key_ids == [engine.key_id(bytes(bytearray(key))) for key in keys]
    assert 0 not in key_ids
    assert len(set(key_ids)) == len(keys)
    assert all(isinstance(key_id, int) for key_id in key_ids)


def test_a_ttl_query_votes_yes_only_if_the_key_is_missing(engine_of, node: LocalNode) -> None:
    engine = engine_of(node.url)
    assert node_votes(send_request(engine, TTL)) == [YES]  # there is no such key
    raw(node, "SET", KEY, "x")
    assert node_votes(send_request(engine, TTL)) == [NO]
    raw(node, "PEXPIRE", KEY, 1000)
    assert node_votes(send_request(engine, TTL)) == [NO]


@pytest.mark.parametrize("reply", [b":-3\r\n", OK, NIL, b"$2\r\n-2\r\n", b"*0\r\n"], ids=repr)
def test_an_invalid_ttl_reply_ends_the_connection(engine_of, make_tracker, reply: bytes) -> None:
    with scripted_tracking_node(PTTL=reply) as node:
        engine, tracker = make_tracker(node.url)
        votes = send_request(engine, TTL)
        assert (node_votes(votes), causes(votes)) == (
            [FAULT],
            ["the server's reply does not match the command"],
        )
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        if next_events(tracker)[0][0] == TRACKING_LOST:  # the node is backing off
            time.sleep(0.6)
            tracker.track(KEY, 1, LONG_TIMEOUT_NS)
            assert next_events(tracker) == [(NODE_READY, 0, 0, 0)]
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]


@pytest.mark.timing
def test_the_ttl_of_a_key_is_reported(make_tracker, node: LocalNode) -> None:
    engine, tracker = make_tracker(node.url)
    assert track_key(tracker) == ttl_event(engine, -2)
    raw(node, "SET", KEY, "x")
    assert next_events(tracker) == [key_changed_event(engine)]
    assert track_key(tracker) == ttl_event(engine, -1)
    raw(node, "PEXPIRE", KEY, 5000)
    assert next_events(tracker) == [key_changed_event(engine)]
    event_type, index, key_id, value = track_key(tracker)
    assert (event_type, index, key_id) == (TTL_REPORTED, 0, engine.key_id(KEY))
    assert value <= 5000
    with timing_check():
        assert value >= 5000 - 1000 * TOLERANCE


def test_tracker_opens_no_connection_until_a_key_is_tracked(make_tracker) -> None:
    with scripted_tracking_node() as node:
        engine, tracker = make_tracker(node.url)
        before = fd_count()
        assert has_no_events(tracker, 0.01)
        tracker.wake()
        assert tracker.wait(now_ns() + SECOND_NS) == []
        tracker.close()
        assert fd_count() <= before + 2  # allows two descriptors for waking the tracker
        assert node.peers == []
        assert engine.unavailable() == 0


# ---- changes that the servers report ----

Change = Callable[[LocalNode], object]
KEY_CHANGES = {
    "deleted": lambda node: raw(node, "DEL", KEY),
    "released": lambda node: raw(node, "EVAL", "return redis.call('DEL', KEYS[1])", 1, KEY),
    "expires": lambda node: raw(node, "PEXPIRE", KEY, 5),
    "lengthened": lambda node: raw(node, "PEXPIRE", KEY, 9000),
    "handed on": lambda node: raw(node, "SET", KEY, "other", "PX", 9000),
    "flushed": lambda node: raw(node, "FLUSHALL"),
    "renamed": lambda node: raw(node, "RENAME", KEY, "another"),
}


@pytest.mark.parametrize("change", KEY_CHANGES.values(), ids=KEY_CHANGES)
def test_a_key_change_is_reported(make_tracker, node: LocalNode, change: Change) -> None:
    raw(node, "SET", KEY, TOKEN, "PX", 10_000)
    engine, tracker = make_tracker(node.url)
    assert track_key(tracker)[3] > 0
    assert has_no_events(tracker)
    change(node)
    event_type, index, key_id, value = next_events(tracker)[0]
    assert (event_type, index, value) == (KEY_CHANGED, 0, 0)
    assert key_id == (0 if change is KEY_CHANGES["flushed"] else engine.key_id(KEY))
    tracker.wait(now_ns() + SECOND_NS // 50)  # the key's expiry may be reported separately


def test_a_change_is_reported_once_until_the_key_is_tracked_again(make_tracker, node: LocalNode) -> None:
    raw(node, "SET", KEY, "x")
    engine, tracker = make_tracker(node.url)
    track_key(tracker)
    for value in "abc":
        raw(node, "SET", KEY, value)
    assert next_events(tracker) == [key_changed_event(engine)]
    assert has_no_events(tracker)
    raw(node, "DEL", KEY)
    assert has_no_events(tracker)
    track_key(tracker)
    raw(node, "SET", KEY, "x")
    assert next_events(tracker) == [key_changed_event(engine)]


def test_binary_and_maximum_length_keys_can_be_tracked(make_tracker, valkey: LocalNode) -> None:
    engine, tracker = make_tracker(valkey.url)
    for key in (b"a\0b\0", b"\r\n*1\r\n$4\r\nPING\r\n", bytes(range(256)), b"%s%d", b"k" * MAX_KEY, b"1"):
        assert track_key(tracker, key) == ttl_event(engine, -2, key)
        raw(valkey, "SET", key, "x")
        assert next_events(tracker) == [key_changed_event(engine, key)]


def test_a_key_that_is_too_long_is_refused(make_tracker, valkey: LocalNode) -> None:
    _, tracker = make_tracker(valkey.url)
    track_key(tracker)
    for key, channel in ((b"k" * (MAX_KEY + 1), b""), (KEY, b"t" * (MAX_KEY + 1))):
        with pytest.raises(ValueError, match="at most"):
            tracker.track(key, 1, LONG_TIMEOUT_NS, channel)
    assert set(next_events(tracker)) == {(TRACKING_LOST, 0, 0, 0)}
    assert track_key(tracker)[0] == TTL_REPORTED


# ---- channels ----


def test_published_message_is_reported_as_a_change_of_its_channel(make_tracker, node: LocalNode) -> None:
    engine, tracker = make_tracker(node.url, tracking=False)
    assert track_key(tracker, channel=TOPIC) == ttl_event(engine, -2)
    assert tracking_clients(node) == []
    for payload in ("0", "1", "x" * 100_000):
        assert raw(node, "PUBLISH", TOPIC, payload) == 1
        assert next_events(tracker) == [key_changed_event(engine, TOPIC)]
    raw(node, "SET", KEY, "x")
    assert has_no_events(tracker)
    assert track_key(tracker, channel=TOPIC)[3] == -1
    assert track_key(tracker, channel=b"second")[3] == -1
    assert raw(node, "PUBLISH", TOPIC, "0") == 1
    assert raw(node, "PUBLISH", "second", "0") == 1
    assert next_events(tracker, 2) == [key_changed_event(engine, TOPIC), key_changed_event(engine, b"second")]


def test_a_channel_is_subscribed_to_once_on_each_connection(make_tracker) -> None:
    answer = by_command(PTTL=b":7\r\n", SUBSCRIBE=lambda argv: push("subscribe", argv[1], 1))
    with ScriptedNode(answer=answer, background=handshake) as node:
        _, tracker = make_tracker(node.url, tracking=False)
        for _ in range(3):
            track_key(tracker, channel=TOPIC)
        assert received_commands(node) == ["HELLO", "SUBSCRIBE", "PTTL", "PTTL", "PTTL"]
        node.peers[0].hang_up()
        assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]
        track_key(tracker, channel=TOPIC)
        assert received_commands(node)[5:] == ["HELLO", "SUBSCRIBE", "PTTL"]


@on_linux
def test_a_subscription_and_its_ttl_query_are_sent_in_one_packet(make_tracker) -> None:
    answer = by_command(PTTL=b":7\r\n", SUBSCRIBE=lambda argv: push("subscribe", argv[1], 1))
    with ScriptedNode(answer=answer, background=handshake) as node:
        _, tracker = make_tracker(node.url, tracking=False)
        track_key(tracker)
        before = packet_count(node.peers[0])
        track_key(tracker, channel=TOPIC)
        assert packet_count(node.peers[0]) == before + 1


def test_forbidden_channel_is_reported_and_permitted_channels_still_work(
    make_tracker, node: LocalNode
) -> None:
    raw(node, "ACL", "SETUSER", "amy", "on", ">hers", "~*", "resetchannels", "&mine*", "+@all")
    engine, tracker = make_tracker(node.url.replace("//", "//amy:hers@"), tracking=False)
    track_key(tracker)
    for _ in range(2):
        tracker.track(KEY, 1, LONG_TIMEOUT_NS, b"theirs")
        assert (TRACKING_LOST, 0, 0, 1) in next_events(tracker)
        until = now_ns() + SECOND_NS // 20
        while now_ns() < until:
            tracker.wait(until)
    assert track_key(tracker, channel=b"mine too")[0] == TTL_REPORTED
    assert raw(node, "PUBLISH", "mine too", "0") == 1
    assert next_events(tracker) == [key_changed_event(engine, b"mine too")]


# ---- fragmented pushes, and pushes between replies ----

PUSHES = {
    "a key": (push("invalidate", [KEY]), [KEY]),
    "status words": (b">2\r\n+invalidate\r\n*1\r\n+name\r\n", [KEY]),
    "nil": (b">2\r\n$10\r\ninvalidate\r\n_\r\n", [None]),
    "old nil": (push("invalidate", None), [None]),
    "several keys": (push("invalidate", [KEY, b"other"]), [None]),
    "the empty key": (push("invalidate", [b""]), None),
    "two pushes": (push("invalidate", [KEY]) + push("invalidate", [b"other"]), [KEY, b"other"]),
    "line ends": (push("invalidate", [b"\r\n>1\r\n"]), [b"\r\n>1\r\n"]),
    "a message": (push("message", TOPIC, b"free"), [TOPIC]),
    "an empty message": (push("message", TOPIC, b""), [TOPIC]),
    "others": (
        push("subscribe", TOPIC, 1)
        + push("pmessage", b"*", TOPIC, KEY)
        + push("tracking-redir-broken")
        + push("monitor", [KEY], [KEY])
        + push()
        + push("invalidat", [KEY])
        + push("invalidates", [KEY]),
        [],
    ),
    "after an attribute": (
        b"|1\r\n$10\r\ninvalidate\r\n*1\r\n$4\r\nname\r\n" + push("invalidate", [KEY]),
        [KEY],
    ),
}


@pytest.mark.parametrize(("data", "keys"), PUSHES.values(), ids=PUSHES)
def test_push_gives_the_same_events_wherever_it_is_split(
    make_tracker, data: bytes, keys: list[bytes | None] | None
) -> None:
    end = push("invalidate", [b"end"])
    splits = [(), *((at,) for at in range(1, len(data))), tuple(range(1, len(data)))]
    with scripted_tracking_node() as node:
        engine, tracker = make_tracker(node.url)
        track_key(tracker)
        (peer,) = node.peers
        for offsets in splits:
            split(data + end, *offsets, pause=0.0003).run(peer)
            events: list[Event] = []
            while key_changed_event(engine, b"end") not in events:
                events += next_events(tracker)
            if keys is None:
                assert [event[0] for event in events[:-1]] == [KEY_CHANGED]
                continue
            key_ids = [0 if key is None else engine.key_id(key) for key in keys]
            assert events[:-1] == [(KEY_CHANGED, 0, key_id, 0) for key_id in key_ids], f"cut at {offsets}"
        assert len(node.peers) == 1


def test_pushes_around_a_reply_are_all_reported_in_order(make_tracker) -> None:
    """Pushes come before and after the reply to a TTL query, split at any byte."""
    one, two = push("invalidate", [b"one"]), push("invalidate", [b"two"])
    replies = one + b":9\r\n" + two + one
    splits = [(), *((at,) for at in range(1, len(replies))), tuple(range(1, len(replies)))]
    pieces = iter([split(replies, *offsets, pause=0.0003) for offsets in splits])

    def answer(argv: Argv) -> bytes | Step | None:
        return next(pieces) if argv[0] == b"PTTL" else None

    with ScriptedNode(answer=answer, background=handshake) as node:
        engine, tracker = make_tracker(node.url)
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        assert next_events(tracker) == [(NODE_READY, 0, 0, 0)]
        for offsets in splits:
            tracker.track(KEY, 1, LONG_TIMEOUT_NS)
            events = next_events(tracker, 4)
            assert sorted(events) == sorted(
                [
                    key_changed_event(engine, b"one"),
                    key_changed_event(engine, b"two"),
                    key_changed_event(engine, b"one"),
                    ttl_event(engine, 9),
                ]
            ), f"cut at {offsets}"
            assert [event[2] for event in events if event[0] == KEY_CHANGED] == [
                engine.key_id(key) for key in (b"one", b"two", b"one")
            ]
        assert len(node.peers) == 1


# ---- hostile servers ----

HOSTILE_PUSHES = {
    "a giant key": b">2\r\n$10\r\ninvalidate\r\n*1\r\n$%d\r\n" % (2 * MAX_REPLY) + b"x" * (2 * MAX_REPLY),
    "giant announcements": b">2\r\n$10\r\ninvalidate\r\n*60000\r\n" + b"*60000\r\n" * 200_000,
    "deeply nested": b">2\r\n$10\r\ninvalidate\r\n" + b"*1\r\n" * 500_000,
    "an endless list": b">60000\r\n" + (b"$100\r\n" + b"x" * 100 + b"\r\n") * 20_000,
    "an endless kind": b">2\r\n+" + b"x" * (2 * MAX_REPLY),
    "garbage": b">2\r\n$10\r\ninvalidate\r\n?\r\n",
    "an unasked reply": b":1\r\n",
}


@pytest.mark.parametrize("data", HOSTILE_PUSHES.values(), ids=HOSTILE_PUSHES)
def test_invalid_push_closes_the_connection_and_reports_tracking_lost(make_tracker, data: bytes) -> None:
    script = [expect("PTTL"), send(b":-2\r\n"), send(data, may_fail=True), ignore_rest()]
    with ScriptedNode(script, answer=by_command(PTTL=b":3\r\n"), background=handshake) as node:
        engine, tracker = make_tracker(node.url)
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        assert next_events(tracker) == [(NODE_READY, 0, 0, 0)]
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        assert next_events(tracker, 2, limit=10) == [ttl_event(engine, -2), (TRACKING_LOST, 0, 0, 0)]
        assert eventually(lambda: can_track(engine, tracker, 1))


UNUSUAL_PUSHES = {
    "a long key": (push("invalidate", [b"k" * (MAX_KEY + 1)]), None),
    "the longest key": (push("invalidate", [b"k" * MAX_KEY]), b"k" * MAX_KEY),
    "a number": (push("invalidate", [7]), 0),
    "no list": (push("invalidate", KEY), 0),
    "a list in the list": (push("invalidate", [[KEY]]), 0),
    "many keys": (push("invalidate", [b"%d" % i for i in range(5000)]), 0),
    "a long channel": (push("message", b"k" * (MAX_KEY + 1), b""), None),
    "a message that is none": (push("message", [TOPIC], KEY), 0),
}


@pytest.mark.parametrize(("data", "key"), UNUSUAL_PUSHES.values(), ids=UNUSUAL_PUSHES)
def test_unusual_push_is_reported_as_a_key_change_and_keeps_the_connection(
    make_tracker, data: bytes, key: bytes | int | None
) -> None:
    """``key`` is the key that the event must name, or 0 for "any key". With None, the event may have the ID
    of a key that is too long for a lock.
    """
    with scripted_tracking_node() as node:
        engine, tracker = make_tracker(node.url)
        track_key(tracker)
        node.peers[0].send(data)
        (event,) = next_events(tracker)
        assert (event[:2], event[3]) == ((KEY_CHANGED, 0), 0)
        if key is not None:
            assert event[2] == (engine.key_id(key) if isinstance(key, bytes) else key)
        assert event[2] not in (engine.key_id(KEY), engine.key_id(b"k" * 100))
        assert track_key(tracker) == ttl_event(engine, -2)
        assert len(node.peers) == 1


def test_deeply_nested_push_invalidates_all_keys_or_closes_the_connection(make_tracker) -> None:
    deep = b">2\r\n$10\r\ninvalidate\r\n" + b"*1\r\n" * 5_000 + b"$4\r\nname\r\n"
    script = [expect("PTTL"), send(b":-2\r\n"), send(deep), ignore_rest()]
    with ScriptedNode(script, answer=by_command(PTTL=b":3\r\n"), background=handshake) as node:
        engine, tracker = make_tracker(node.url)
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        next_events(tracker)
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        assert next_events(tracker, 2)[1] in ((KEY_CHANGED, 0, 0, 0), (TRACKING_LOST, 0, 0, 0))
        tracker.close()
        engine.close()


@pytest.mark.parametrize(
    "data",
    [push("invalidate"), push("message"), push([b"invalidate"], [KEY]), push(1, KEY), b">0\r\n", b"|0\r\n",
     b"|1\r\n$10\r\ninvalidate\r\n*1\r\n$4\r\nname\r\n"],
    ids=repr,
)  # fmt: skip
def test_malformed_push_leaves_the_connection_usable(make_tracker, data: bytes) -> None:
    with scripted_tracking_node() as node:
        engine, tracker = make_tracker(node.url)
        track_key(tracker)
        node.peers[0].send(data)
        events = tracker.wait(now_ns() + SECOND_NS // 50)
        assert {event[0] for event in events} <= {KEY_CHANGED}
        assert track_key(tracker) == ttl_event(engine, -2)
        assert len(node.peers) == 1


def test_pushes_on_connections_without_tracking_are_not_reported(make_tracker) -> None:
    with scripted_tracking_node(SET=push("invalidate", [KEY]) + OK) as node:
        engine, tracker = make_tracker(node.url)
        track_key(tracker)
        assert node_votes(attempt(engine)) == [YES]
        assert has_no_events(tracker)


def test_error_during_the_handshake_is_reported_as_tracking_lost(make_tracker) -> None:
    full = error("ERR max number of clients reached")
    with ScriptedNode(answer=lambda argv: bytewise(full)) as node:
        _, tracker = make_tracker(node.url)
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]
