"""A key tracker's connections: connecting, node failure and recovery, idle trackers, and closing."""

from __future__ import annotations

import gc
import time
from pathlib import Path

import pytest
import redis
import redis.connection

import redbolt
from redbolt._base.clock import now_ns
from redbolt._redis.engine import Event, engine_for
from redbolt._redis.engine.contract import (
    CLOSED_IN_HANDSHAKE,
    KEY_CHANGED,
    NODE_READY,
    TRACKING_LOST,
    TTL_REPORTED,
)
from redbolt._redis.engine.thread_tracker import ThreadTracker
from redbolt._redis.protocol.commands import TTL
from redbolt._redis.protocol.quorum import FAULT, YES
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, UserDefinedConnection, eventually, fd_count, raw, watchdog_thread_ids
from tests.support.deployments import command_calls
from tests.support.faults import paused
from tests.support.key_trackers import (
    LONG_TIMEOUT_NS,
    SECOND_NS,
    SHORT_TIMEOUT_NS,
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
from tests.support.processes import needs_proc
from tests.support.requests import KEY, TOKEN, attempt, by_command, causes, node_votes, send_request
from tests.support.resp import OK, error, push
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import expect, handshake, hang_up, ignore_rest, send, unknown_command
from tests.support.timing_checks import timing_check
from tests.support.tls import Certificate, TlsProxy

# ---- node failure and recovery ----


def test_a_key_can_be_tracked_again_after_the_server_closes_the_connection(
    make_tracker, node: LocalNode
) -> None:
    engine, tracker = make_tracker(node.url)
    for _ in range(3):
        track_key(tracker)
        (client,) = tracking_clients(node)
        raw(node, "CLIENT", "KILL", "ID", client["id"])
        assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]
        assert has_no_events(tracker)
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        assert next_events(tracker) == [(NODE_READY, 0, 0, 0)]
        track_key(tracker)
        raw(node, "SET", KEY, "x")
        assert next_events(tracker) == [key_changed_event(engine)]
        assert engine.unavailable() == 0


def test_disconnect_of_an_idle_tracker_is_reported_on_its_next_use(
    make_tracker, valkey: LocalNode, clock
) -> None:
    engine, tracker = make_tracker(valkey.url)
    track_key(tracker, b"other")
    raw(valkey, "CLIENT", "KILL", "ID", tracking_clients(valkey)[0]["id"])
    clock(600)
    tracker.track(KEY, 1, LONG_TIMEOUT_NS)
    assert next_events(tracker, 2) == [(TRACKING_LOST, 0, 0, 0), (NODE_READY, 0, 0, 0)]
    assert track_key(tracker) == ttl_event(engine, -2)


@pytest.mark.timing
def test_an_unresponsive_node_is_reported_as_tracking_lost(make_tracker, valkeys: LocalNodes) -> None:
    engine, tracker = make_tracker(valkeys[0].url, valkeys[1].url)
    track_key(tracker, nodes=0b01)
    track_key(tracker, nodes=0b10)
    valkeys[1].pause()
    started = time.monotonic()
    tracker.track(KEY, 0b11, SHORT_TIMEOUT_NS)
    events = next_events(tracker, 2)
    took = time.monotonic() - started
    assert took > 0.04 * SLACK
    with timing_check():
        assert ttl_event(engine, -2) in events
        assert (TRACKING_LOST, 1, 0, 0) in events
        assert took < 0.05 * SLACK + TOLERANCE
        assert engine.unavailable() == 0b10
        tracker.track(KEY, 0b10, SHORT_TIMEOUT_NS)
        assert tracker.wait(now_ns()) == [(TRACKING_LOST, 1, 0, 0)]  # reported without waiting
        votes = attempt(engine, quorum=2)
        assert node_votes(votes) == [YES, FAULT]
        assert causes(votes)[1].startswith("left out until it answers again: no answer within")
    valkeys[1].resume()
    eventually(lambda: tracker.wait(now_ns() + SECOND_NS // 100) is not None and engine.unavailable() == 0)
    eventually(lambda: can_track(engine, tracker, 0b10))


@pytest.mark.timing
def test_reading_a_reply_late_does_not_mark_the_node_as_unresponsive(make_tracker, valkey: LocalNode) -> None:
    engine, tracker = make_tracker(valkey.url)
    track_key(tracker)
    for _ in range(3):
        before = command_calls(valkey, "PTTL")
        tracker.track(KEY, 1, SHORT_TIMEOUT_NS)
        eventually(lambda before=before: command_calls(valkey, "PTTL") > before)
        time.sleep(0.1 * SLACK)
        with timing_check():
            assert next_events(tracker) == [ttl_event(engine, -2)]
            assert engine.unavailable() == 0


@pytest.mark.timing
def test_a_long_backlog_of_notifications_is_not_a_timeout(make_tracker) -> None:
    many = b"".join(push("invalidate", [b"%d" % i]) for i in range(3000))
    with scripted_tracking_node(PTTL=send(many, b":-2\r\n")) as node:
        engine, tracker = make_tracker(node.url)
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        assert next_events(tracker) == [(NODE_READY, 0, 0, 0)]
        tracker.track(KEY, 1, SHORT_TIMEOUT_NS)
        time.sleep(0.1 * SLACK)
        events: list[Event] = []
        with timing_check():
            while ttl_event(engine, -2) not in events:
                events += next_events(tracker)
            assert {event[0] for event in events} == {KEY_CHANGED, TTL_REPORTED}
            assert engine.unavailable() == 0


@pytest.mark.timing
def test_a_key_is_tracked_even_if_the_node_replies_late(make_tracker, valkey: LocalNode) -> None:
    engine, tracker = make_tracker(valkey.url)
    track_key(tracker)
    valkey.pause()
    tracker.track(KEY, 1, SHORT_TIMEOUT_NS)
    assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]
    valkey.resume()
    with timing_check():
        assert next_events(tracker) == [ttl_event(engine, -2)]
        assert engine.unavailable() == 0
        raw(valkey, "SET", KEY, "x")
        assert next_events(tracker) == [key_changed_event(engine)]


@pytest.mark.timing
@pytest.mark.slow
def test_tracking_on_a_silent_connection_reports_tracking_lost_each_time(make_tracker) -> None:
    """The node answers on other connections, so it does not count as unresponsive. Without the report, a
    waiter that tracks a key on the silent connection would wait forever.
    """
    script = [expect("PTTL"), send(b":-2\r\n"), ignore_rest()]
    with ScriptedNode(script, answer=by_command(PTTL=b":5\r\n"), background=handshake) as node:
        engine, tracker = make_tracker(node.url)
        track_key(tracker)
        tracker.track(KEY, 1, SHORT_TIMEOUT_NS)
        assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]
        send_request(engine, TTL)
        eventually(lambda: engine.unavailable() == 0)
        tracker.track(KEY, 1, SHORT_TIMEOUT_NS)
        with timing_check():
            assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]
        eventually(lambda: can_track(engine, tracker, 1), 10)


@pytest.mark.timing
@pytest.mark.slow
def test_a_node_that_only_a_tracker_found_unresponsive_recovers(make_tracker, valkey: LocalNode) -> None:
    """The tracker drops its connection before the node resumes, so only a probe can detect the recovery."""
    engine, tracker = make_tracker(valkey.url)
    track_key(tracker)
    send_request(engine, TTL)
    valkey.pause()
    tracker.track(KEY, 1, SHORT_TIMEOUT_NS)
    assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]
    with timing_check():
        # Not scaled by SLACK: an engine that is unused for 5 s stops probing its nodes.
        assert tracker.wait(now_ns() + int(1.2 * SECOND_NS)) == []
        assert engine.unavailable() == 1
    valkey.resume()
    eventually(lambda: engine.unavailable() == 0)
    assert eventually(lambda: can_track(engine, tracker, 1))


@pytest.mark.slow
@pytest.mark.timing
def test_a_server_that_accepts_but_never_replies_is_reported_as_tracking_lost(
    make_tracker, valkey: LocalNode
) -> None:
    engine, tracker = make_tracker(valkey.url)
    valkey.pause()
    started = time.monotonic()
    tracker.track(KEY, 1, SHORT_TIMEOUT_NS)
    assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]
    with timing_check():
        assert time.monotonic() - started < 0.05 * SLACK + TOLERANCE
    assert engine.unavailable() == 1
    valkey.resume()
    until = now_ns() + 3 * SECOND_NS
    while engine.unavailable() and now_ns() < until:
        tracker.wait(now_ns() + SECOND_NS // 100)
    assert eventually(lambda: can_track(engine, tracker, 1))


def test_tracking_resumes_after_a_killed_server_restarts(make_tracker, node: LocalNode) -> None:
    engine, tracker = make_tracker(node.url)
    track_key(tracker)
    node.kill()
    assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]
    for _ in range(3):
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]  # connection refused, or backing off
    assert engine.unavailable() == 1
    node.start(empty=True)
    assert eventually(lambda: can_track(engine, tracker, 1))
    assert engine.unavailable() == 0
    raw(node, "SET", "another", "x")
    while key_changed_event(engine, b"another") not in tracker.wait(now_ns() + 3 * SECOND_NS):
        pass


def test_error_reply_to_a_ttl_query_is_reported_as_tracking_lost(make_tracker) -> None:
    replies = iter(
        [b":1\r\n", error("LOADING server is loading"), error("NOPERM no PTTL for you"), b":2\r\n"]
    )
    with scripted_tracking_node(PTTL=lambda argv: next(replies)) as node:
        engine, tracker = make_tracker(node.url)
        assert track_key(tracker) == ttl_event(engine, 1)
        for value in (0, 1):
            tracker.track(KEY, 1, LONG_TIMEOUT_NS)
            assert next_events(tracker) == [(TRACKING_LOST, 0, 0, value)]
        assert track_key(tracker) == ttl_event(engine, 2)
        assert len(node.peers) == 1


def test_an_unknown_host_name_is_reported(make_tracker) -> None:
    _, tracker = make_tracker("redis://no-such-host.invalid:6379")
    tracker.track(KEY, 1, LONG_TIMEOUT_NS)
    assert next_events(tracker, limit=10) == [(TRACKING_LOST, 0, 0, 0)]


def test_tracking_works_over_a_unix_socket(make_tracker, valkey: LocalNode) -> None:
    engine, tracker = make_tracker(f"unix://{valkey.unix_path}")
    assert track_key(tracker) == ttl_event(engine, -2)
    raw(valkey, "SET", KEY, "x")
    assert next_events(tracker) == [key_changed_event(engine)]


# ---- servers that do not know or permit tracking ----

TRACKING = (b"CLIENT", b"TRACKING")
HANDSHAKES_WITHOUT_TRACKING = {
    "no HELLO": lambda argv: unknown_command(argv) if argv[0] == b"HELLO" else handshake(argv),
    "no RESP3": lambda argv: error("NOPROTO no such protocol") if argv[0] == b"HELLO" else handshake(argv),
    "no CLIENT": lambda argv: unknown_command(argv) if argv[0] == b"CLIENT" else handshake(argv),
    "no TRACKING": lambda argv: (
        error("ERR unknown subcommand 'TRACKING'") if argv[:2] == TRACKING else handshake(argv)
    ),
    "not for you": lambda argv: error("NOPERM not for you") if argv[:2] == TRACKING else handshake(argv),
    "hangs up on HELLO": lambda argv: hang_up() if argv[0] == b"HELLO" else handshake(argv),
    "hangs up on TRACKING": lambda argv: hang_up() if argv[:2] == TRACKING else handshake(argv),
}


@pytest.mark.parametrize(
    "limitation",
    [
        pytest.param(name, marks=pytest.mark.timing) if "hangs up" in name else name
        for name in HANDSHAKES_WITHOUT_TRACKING
    ],
)
def test_a_server_without_tracking_support_is_asked_only_once(make_tracker, limitation: str) -> None:
    answer = by_command(PTTL=b":7\r\n", SET=OK, SUBSCRIBE=lambda argv: push("subscribe", argv[1], 1))
    lost = TRACKING_LOST, 0, 0, CLOSED_IN_HANDSHAKE if "hangs up" in limitation else 1
    with ScriptedNode(answer=answer, background=HANDSHAKES_WITHOUT_TRACKING[limitation]) as node:
        engine, tracker = make_tracker(node.url)
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        assert next_events(tracker) == [lost]
        peers = len(node.peers)
        with timing_check():
            for _ in range(3):
                tracker.track(KEY, 1, LONG_TIMEOUT_NS)
                assert tracker.wait(now_ns()) == [lost]  # reported without waiting
            assert len(node.peers) == peers == 1
            assert engine.unavailable() == 0
        assert node_votes(attempt(engine)) == [YES]
        other = ThreadTracker(engine, tracking=False)
        try:
            if "HELLO" in limitation or "RESP3" in limitation:
                other.track(KEY, 1, LONG_TIMEOUT_NS, TOPIC)
                with timing_check():
                    assert next_events(other) == [lost]
            else:
                assert track_key(other, channel=TOPIC) == ttl_event(engine, 7)
        finally:
            other.close()


def test_tracking_support_is_checked_again_after_the_server_was_unreachable(
    make_tracker, node: LocalNode
) -> None:
    raw(node, "ACL", "SETUSER", "default", "-client|tracking")  # a restart of the server undoes this
    try:
        engine, tracker = make_tracker(node.url)
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 1)]
        assert node_votes(attempt(engine)) == [YES]
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 1)]
    finally:
        node.kill()
    eventually(lambda: node_votes(attempt(engine, b"second", None)) == [FAULT] and engine.unavailable() == 1)
    node.start(empty=True)
    eventually(lambda: node_votes(attempt(engine, b"third", None)) == [YES])
    tracker.track(KEY, 1, LONG_TIMEOUT_NS)
    assert next_events(tracker) == [(NODE_READY, 0, 0, 0)]


def test_wrong_password_does_not_mark_tracking_as_unsupported(make_tracker, node: LocalNode) -> None:
    raw(node, "ACL", "SETUSER", "amy", "on", ">hers", "~*", "+@all")
    _, tracker = make_tracker(node.url.replace("//", "//amy:wrong@"))
    tracker.track(KEY, 1, LONG_TIMEOUT_NS)
    assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]


def test_tracker_uses_the_credentials_database_and_client_name_of_the_url(
    make_tracker, node: LocalNode
) -> None:
    raw(node, "ACL", "SETUSER", "amy", "on", ">hers", "~*", "+@all")
    engine, tracker = make_tracker(node.url.replace("//", "//amy:hers@") + "/3?client_name=mine")
    track_key(tracker)
    (client,) = tracking_clients(node)
    assert (client["user"], client["db"], client["name"], client["resp"]) == ("amy", "3", "mine", "3")
    raw(node.url + "/3", "SET", KEY, "x")
    assert next_events(tracker) == [key_changed_event(engine)]


# ---- idle trackers ----


@pytest.mark.timing
@needs_proc
def test_idle_tracker_does_not_keep_the_watchdog_running(
    make_tracker, valkey: LocalNode, clock, engine_kind: str
) -> None:
    """The node stays silent with a reply pending. The tracker's next use tries the node, and that timeout
    restarts the probing.
    """
    engine, tracker = make_tracker(valkey.url)
    track_key(tracker)
    with paused(valkey):
        tracker.track(KEY, 1, SHORT_TIMEOUT_NS)
        assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]
        eventually(lambda: watchdog_thread_ids(engine_kind))
        for _ in range(2):  # the second time, the tracker has no connection
            eventually(lambda: clock(10) or not watchdog_thread_ids(engine_kind))
            assert engine.idle_since_ns() is not None
            tracker.track(KEY, 1, SHORT_TIMEOUT_NS)
            # The end of the silent connection may be reported too.
            assert set(next_events(tracker)) == {(TRACKING_LOST, 0, 0, 0)}
            eventually(lambda: has_no_events(tracker) and watchdog_thread_ids(engine_kind))
    eventually(lambda: engine.unavailable() == 0)
    eventually(lambda: can_track(engine, tracker, 1))


@pytest.mark.parametrize("first_call", ["track", "wait"])
def test_connect_left_unfinished_by_an_idle_tracker_is_not_a_node_failure(
    make_tracker, clock, first_call: str
) -> None:
    with ScriptedNode(answer=lambda argv: None, background=lambda argv: None) as node:
        engine, tracker = make_tracker(node.url)
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        clock(600)
        if first_call == "track":
            tracker.track(KEY, 0, LONG_TIMEOUT_NS)
        assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]
        assert engine.unavailable() == 0


@pytest.mark.parametrize("method", ["close", "disconnect"])
def test_a_tracker_outlives_the_connections_of_its_engine(
    make_tracker, valkey: LocalNode, method: str
) -> None:
    engine, tracker = make_tracker(valkey.url)
    track_key(tracker)
    getattr(engine, method)()
    raw(valkey, "SET", KEY, "x")
    assert next_events(tracker) == [key_changed_event(engine)]
    assert track_key(tracker) == ttl_event(engine, -1)


def test_undo_is_never_sent_on_a_trackers_connection(make_tracker) -> None:
    """An idle tracker would never read the undo's reply, so its connection is not used even though the
    watchdog's own connection hangs in the handshake.
    """
    attempted = [expect("SELECT"), send(OK), expect("SET"), hang_up()]
    answer = by_command(PTTL=b":-2\r\n")
    with ScriptedNode(
        attempted, [ignore_rest()], answer=lambda command: handshake(command) or answer(command)
    ) as node:
        engine, tracker = make_tracker(node.url + "/1")
        assert node_votes(attempt(engine)) == [FAULT]
        eventually(lambda: len(node.peers) > 1)
        eventually(lambda: can_track(engine, tracker, 1))
        tracking = {command.connection for command in node.received("PTTL")}
        assert [command for command in node.received("EVAL") if command.connection in tracking] == []
        redbolt.close()


def test_an_undo_is_sent_even_if_the_tracker_is_not_reading(make_tracker, node: LocalNode) -> None:
    """The tracker has the only connection, and does not read the reply that is pending there."""
    engine, tracker = make_tracker(node.url)
    track_key(tracker, b"other")
    raw(node, "SET", KEY, TOKEN)
    tracker.track(b"other", 1, LONG_TIMEOUT_NS)
    engine.undo(KEY, TOKEN)
    eventually(lambda: raw(node, "EXISTS", KEY) == 0)
    eventually(lambda: not engine.pending(TOKEN))
    assert next_events(tracker)[0][0] == TTL_REPORTED


# ---- closing ----


@pytest.mark.parametrize("tracking", [True, False])
def test_closing_a_tracker_ends_its_connections(make_tracker, valkey: LocalNode, tracking: bool) -> None:
    _, tracker = make_tracker(valkey.url, tracking=tracking)
    track_key(tracker, channel=TOPIC)
    tracker.close()
    eventually(lambda: raw(valkey, "PUBSUB", "NUMSUB", TOPIC)[1] == 0)
    assert tracking_clients(valkey) == []


def test_a_closed_tracker_raises_runtime_error(make_tracker, valkey: LocalNode) -> None:
    _, tracker = make_tracker(valkey.url)
    track_key(tracker)
    tracker.close()
    tracker.close()
    tracker.wake()
    for call in (
        lambda: tracker.wait(now_ns() + SECOND_NS),
        lambda: tracker.track(KEY, 1, LONG_TIMEOUT_NS),
    ):
        with pytest.raises(RuntimeError):
            call()


def test_no_descriptor_is_left_when_the_engine_is_closed(engine_of, valkeys: LocalNodes) -> None:
    before = fd_count()
    engine = engine_of(*[node.url for node in valkeys])
    trackers = [ThreadTracker(engine, tracking) for tracking in (True, False, True)]
    for tracker in trackers:
        tracker.track(KEY, 0b11111, LONG_TIMEOUT_NS)
        next_events(tracker, 5)
        tracker.track(KEY, 0b11111, LONG_TIMEOUT_NS, TOPIC)
        next_events(tracker, 5)
    attempt(engine, quorum=5)  # waits for all nodes, so that nothing is pending
    for tracker in trackers[:2]:
        tracker.close()
    engine.close()
    assert eventually(lambda: fd_count() <= before + 7)  # the third tracker keeps its 7 descriptors
    tracker = trackers[2]
    tracker.track(b"another", 0b11111, LONG_TIMEOUT_NS)
    next_events(tracker, 5)
    tracker.close()
    engine.close()
    eventually(lambda: fd_count() <= before)


def test_closing_a_tracker_during_a_liveness_check_leaves_no_connection(engine_of, valkey, clock) -> None:
    before = fd_count()
    tracker = ThreadTracker(engine_of(valkey.url))
    track_key(tracker)
    clock(3)
    tracker.track(KEY, 1, LONG_TIMEOUT_NS)
    tracker.close()
    eventually(lambda: fd_count() <= before)


def test_a_tracker_is_closed_when_it_is_garbage_collected(engine_of, valkey: LocalNode) -> None:
    before = fd_count()
    engine = engine_of(valkey.url)
    track_key(ThreadTracker(engine))
    gc.collect()
    eventually(lambda: tracking_clients(valkey) == [])
    eventually(lambda: fd_count() <= before)


# ---- custom connection classes ----


@pytest.mark.parametrize("protocol", [2, 3])
def test_tracking_works_with_a_custom_connection_class(valkey: LocalNode, protocol: int) -> None:
    pool = redis.ConnectionPool(
        connection_class=UserDefinedConnection,
        host=valkey.host,
        port=valkey.port,
        protocol=protocol,
        client_name="mine",
        db=2,
    )
    engine = engine_for((redbolt.Node.from_client(redis.Redis(connection_pool=pool)),), "pure")
    tracker = ThreadTracker(engine)
    try:
        assert track_key(tracker) == ttl_event(engine, -2)
        (client,) = tracking_clients(valkey)
        assert (client["resp"], client["name"], client["db"]) == ("3", "mine", "2")
        raw(valkey.url + "/2", "SET", KEY, "x")
        assert next_events(tracker) == [key_changed_event(engine)]
        assert node_votes(attempt(engine, b"free")) == [YES]
        raw(valkey, "CLIENT", "KILL", "ID", client["id"])
        while (TRACKING_LOST, 0, 0, 0) not in next_events(tracker):
            pass
        assert track_key(tracker, b"free")[3] > 0
    finally:
        tracker.close()
        engine.close()


def test_custom_connection_reports_a_server_without_tracking_support() -> None:
    with ScriptedNode(
        answer=by_command(SET=OK), background=HANDSHAKES_WITHOUT_TRACKING["no TRACKING"]
    ) as node:
        pool = redis.ConnectionPool(connection_class=UserDefinedConnection, host=node.host, port=node.port)
        engine = engine_for((redbolt.Node.from_client(redis.Redis(connection_pool=pool)),), "pure")
        tracker = ThreadTracker(engine)
        try:
            tracker.track(KEY, 1, LONG_TIMEOUT_NS)
            assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 1)]
            assert node_votes(attempt(engine)) == [YES]
        finally:
            tracker.close()
            engine.close()


@pytest.mark.optional  # needs the openssl command
def test_tracking_works_over_tls(tmp_path: Path, valkey: LocalNode) -> None:
    with TlsProxy(valkey, Certificate(tmp_path)) as front:
        node = redbolt.Node.from_url(f"rediss://localhost:{front.port}?ssl_ca_certs={front.ca}")
        engine = engine_for((node,), "pure")
        tracker = ThreadTracker(engine)
        try:
            assert track_key(tracker) == ttl_event(engine, -2)
            for _ in range(3):
                raw(valkey, "SET", KEY, "x")
                assert next_events(tracker) == [key_changed_event(engine)]
                assert track_key(tracker) == ttl_event(engine, -1)
        finally:
            tracker.close()
            engine.close()
