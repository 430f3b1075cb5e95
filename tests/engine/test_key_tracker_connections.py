"""How a key tracker connects to nodes, reports their loss and return, lies unread, and is closed."""

from __future__ import annotations

import gc
import time
from pathlib import Path

import pytest
import redis
import redis.connection

import redbolt
from redbolt._base.clock import now_ns
from redbolt._engine import Event, engine_for
from redbolt._engine.contract import CLOSED_IN_HANDSHAKE, KEY_CHANGED, NODE_READY, TRACKING_LOST, TTL_REPORTED
from redbolt._engine.thread_tracker import ThreadTracker
from redbolt._redis.commands import TTL
from redbolt._redis.quorum import FAULT, YES
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, OwnConnection, eventually, fd_count, raw, watchdogs
from tests.support.faults import paused
from tests.support.key_trackers import (
    LIMIT,
    SHORT,
    TOPIC,
    E,
    S,
    armed,
    arms,
    changed,
    heard,
    life,
    listening,
    quiet,
    watchers,
)
from tests.support.processes import needs_proc
from tests.support.requests import KEY, TOKEN, ask, attempt, by_name, causes, said
from tests.support.resp import OK, error, push
from tests.support.scripted import ScriptedNode
from tests.support.steps import expect, handshake, hang_up, ignore_rest, send, unknown_command
from tests.support.time_checks import check_of_time
from tests.support.tls import Certificate, TlsFront
from tests.support.waiting import calls

# ---- nodes that are lost, and come back ----


def test_a_key_can_be_tracked_again_after_the_server_closes_the_connection(watching, node: LocalNode) -> None:
    engine, watch = watching(node.url)
    for _ in range(3):
        armed(watch)
        (client,) = watchers(node)
        raw(node, "CLIENT", "KILL", "ID", client["id"])
        assert heard(watch) == [(TRACKING_LOST, 0, 0, 0)]
        assert quiet(watch)
        watch.track(KEY, 1, LIMIT)
        assert heard(watch) == [(NODE_READY, 0, 0, 0)]
        armed(watch)
        raw(node, "SET", KEY, "x")
        assert heard(watch) == [changed(engine)]
        assert engine.unavailable() == 0


def test_a_connection_that_ends_while_nobody_reads(watching, valkey: LocalNode, clock) -> None:
    engine, watch = watching(valkey.url)
    armed(watch, b"other")
    raw(valkey, "CLIENT", "KILL", "ID", watchers(valkey)[0]["id"])
    clock(600)
    watch.track(KEY, 1, LIMIT)
    assert heard(watch, 2) == [(TRACKING_LOST, 0, 0, 0), (NODE_READY, 0, 0, 0)]
    assert armed(watch) == life(engine, -2)


@pytest.mark.timing
def test_an_unresponsive_node_is_reported_as_tracking_lost(watching, valkeys: LocalNodes) -> None:
    engine, watch = watching(valkeys[0].url, valkeys[1].url)
    armed(watch, nodes=0b01)
    armed(watch, nodes=0b10)
    valkeys[1].pause()
    started = time.monotonic()
    watch.track(KEY, 0b11, SHORT)
    events = heard(watch, 2)
    took = time.monotonic() - started
    assert took > 0.04 * SLACK
    with check_of_time():
        assert life(engine, -2) in events
        assert (TRACKING_LOST, 1, 0, 0) in events
        assert took < 0.05 * SLACK + E
        assert engine.unavailable() == 0b10
        watch.track(KEY, 0b10, SHORT)
        assert watch.wait(now_ns()) == [(TRACKING_LOST, 1, 0, 0)]  # at once
        votes = attempt(engine, quorum=2)
        assert said(votes) == [YES, FAULT]
        assert causes(votes)[1].startswith("left out until it answers again: no answer within")
    valkeys[1].resume()
    eventually(lambda: watch.wait(now_ns() + S // 100) is not None and engine.unavailable() == 0)
    eventually(lambda: arms(engine, watch, 0b10))


@pytest.mark.timing
def test_who_does_not_listen_for_long_blames_no_node(watching, valkey: LocalNode) -> None:
    engine, watch = watching(valkey.url)
    armed(watch)
    for _ in range(3):
        before = calls(valkey, "PTTL")
        watch.track(KEY, 1, SHORT)
        eventually(lambda before=before: calls(valkey, "PTTL") > before)
        time.sleep(0.1 * SLACK)
        with check_of_time():
            assert heard(watch) == [life(engine, -2)]
            assert engine.unavailable() == 0


@pytest.mark.timing
def test_a_long_backlog_of_notifications_is_not_a_timeout(watching) -> None:
    many = b"".join(push("invalidate", [b"%d" % i]) for i in range(3000))
    with listening(PTTL=send(many, b":-2\r\n")) as node:
        engine, watch = watching(node.url)
        watch.track(KEY, 1, LIMIT)
        assert heard(watch) == [(NODE_READY, 0, 0, 0)]
        watch.track(KEY, 1, SHORT)
        time.sleep(0.1 * SLACK)
        events: list[Event] = []
        with check_of_time():
            while life(engine, -2) not in events:
                events += heard(watch)
            assert {event[0] for event in events} == {KEY_CHANGED, TTL_REPORTED}
            assert engine.unavailable() == 0


@pytest.mark.timing
def test_a_key_is_tracked_even_if_the_node_replies_late(watching, valkey: LocalNode) -> None:
    engine, watch = watching(valkey.url)
    armed(watch)
    valkey.pause()
    watch.track(KEY, 1, SHORT)
    assert heard(watch) == [(TRACKING_LOST, 0, 0, 0)]
    valkey.resume()
    with check_of_time():
        assert heard(watch) == [life(engine, -2)]
        assert engine.unavailable() == 0
        raw(valkey, "SET", KEY, "x")
        assert heard(watch) == [changed(engine)]


@pytest.mark.timing
@pytest.mark.slow
def test_a_request_on_a_connection_that_has_fallen_silent_is_answered(watching) -> None:
    """The node answers on other connections, so it does not count as unresponsive. A waiter that asks for a
    key on the silent one would wait for ever.
    """
    script = [expect("PTTL"), send(b":-2\r\n"), ignore_rest()]
    with ScriptedNode(script, answer=by_name(PTTL=b":5\r\n"), background=handshake) as node:
        engine, watch = watching(node.url)
        armed(watch)
        watch.track(KEY, 1, SHORT)
        assert heard(watch) == [(TRACKING_LOST, 0, 0, 0)]
        ask(engine, TTL)
        eventually(lambda: engine.unavailable() == 0)
        watch.track(KEY, 1, SHORT)
        with check_of_time():
            assert heard(watch) == [(TRACKING_LOST, 0, 0, 0)]
        eventually(lambda: arms(engine, watch, 1), 10)


@pytest.mark.timing
@pytest.mark.slow
def test_a_node_that_only_a_tracker_found_unresponsive_recovers(watching, valkey: LocalNode) -> None:
    """By then the tracker has given up its connection, and no reply is pending on that of the engine."""
    engine, watch = watching(valkey.url)
    armed(watch)
    ask(engine, TTL)
    valkey.pause()
    watch.track(KEY, 1, SHORT)
    assert heard(watch) == [(TRACKING_LOST, 0, 0, 0)]
    with check_of_time():
        # Not scaled by SLACK: an engine that is unused for 5 s stops probing its nodes.
        assert watch.wait(now_ns() + int(1.2 * S)) == []
        assert engine.unavailable() == 1
    valkey.resume()
    eventually(lambda: engine.unavailable() == 0)
    assert eventually(lambda: arms(engine, watch, 1))


@pytest.mark.slow
@pytest.mark.timing
def test_a_server_that_accepts_but_never_replies_is_reported_as_tracking_lost(
    watching, valkey: LocalNode
) -> None:
    engine, watch = watching(valkey.url)
    valkey.pause()
    started = time.monotonic()
    watch.track(KEY, 1, SHORT)
    assert heard(watch) == [(TRACKING_LOST, 0, 0, 0)]
    with check_of_time():
        assert time.monotonic() - started < 0.05 * SLACK + E
    assert engine.unavailable() == 1
    valkey.resume()
    until = now_ns() + 3 * S
    while engine.unavailable() and now_ns() < until:
        watch.wait(now_ns() + S // 100)
    assert eventually(lambda: arms(engine, watch, 1))


def test_a_killed_server_and_its_return(watching, node: LocalNode) -> None:
    engine, watch = watching(node.url)
    armed(watch)
    node.kill()
    assert heard(watch) == [(TRACKING_LOST, 0, 0, 0)]
    for _ in range(3):
        watch.track(KEY, 1, LIMIT)
        assert heard(watch) == [(TRACKING_LOST, 0, 0, 0)]  # connection refused, or backing off
    assert engine.unavailable() == 1
    node.start(empty=True)
    assert eventually(lambda: arms(engine, watch, 1))
    assert engine.unavailable() == 0
    raw(node, "SET", "another", "x")
    while changed(engine, b"another") not in watch.wait(now_ns() + 3 * S):
        pass


def test_an_error_as_an_answer_is_a_loss(watching) -> None:
    told = iter([b":1\r\n", error("LOADING server is loading"), error("NOPERM no PTTL for you"), b":2\r\n"])
    with listening(PTTL=lambda argv: next(told)) as node:
        engine, watch = watching(node.url)
        assert armed(watch) == life(engine, 1)
        for value in (0, 1):
            watch.track(KEY, 1, LIMIT)
            assert heard(watch) == [(TRACKING_LOST, 0, 0, value)]
        assert armed(watch) == life(engine, 2)
        assert len(node.peers) == 1


def test_an_unknown_host_name_is_reported(watching) -> None:
    _, watch = watching("redis://no-such-host.invalid:6379")
    watch.track(KEY, 1, LIMIT)
    assert heard(watch, limit=10) == [(TRACKING_LOST, 0, 0, 0)]


def test_a_unix_socket(watching, valkey: LocalNode) -> None:
    engine, watch = watching(f"unix://{valkey.unix_path}")
    assert armed(watch) == life(engine, -2)
    raw(valkey, "SET", KEY, "x")
    assert heard(watch) == [changed(engine)]


# ---- servers that do not know or permit tracking ----

TRACKING = (b"CLIENT", b"TRACKING")
WITHOUT = {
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
    "without",
    [pytest.param(name, marks=pytest.mark.timing) if "hangs up" in name else name for name in WITHOUT],
)
def test_a_server_without_tracking_support_is_asked_only_once(watching, without: str) -> None:
    answer = by_name(PTTL=b":7\r\n", SET=OK, SUBSCRIBE=lambda argv: push("subscribe", argv[1], 1))
    lost = TRACKING_LOST, 0, 0, CLOSED_IN_HANDSHAKE if "hangs up" in without else 1
    with ScriptedNode(answer=answer, background=WITHOUT[without]) as node:
        engine, watch = watching(node.url)
        watch.track(KEY, 1, LIMIT)
        assert heard(watch) == [lost]
        peers = len(node.peers)
        with check_of_time():
            for _ in range(3):
                watch.track(KEY, 1, LIMIT)
                assert watch.wait(now_ns()) == [lost]  # at once
            assert len(node.peers) == peers == 1
            assert engine.unavailable() == 0
        assert said(attempt(engine)) == [YES]
        other = ThreadTracker(engine, tracking=False)
        try:
            if "HELLO" in without or "RESP3" in without:
                other.track(KEY, 1, LIMIT, TOPIC)
                with check_of_time():
                    assert heard(other) == [lost]
            else:
                assert armed(other, channel=TOPIC) == life(engine, 7)
        finally:
            other.close()


def test_tracking_support_is_checked_again_after_the_server_was_unreachable(
    watching, node: LocalNode
) -> None:
    raw(node, "ACL", "SETUSER", "default", "-client|tracking")  # a restart of the server undoes this
    try:
        engine, watch = watching(node.url)
        watch.track(KEY, 1, LIMIT)
        assert heard(watch) == [(TRACKING_LOST, 0, 0, 1)]
        assert said(attempt(engine)) == [YES]
        watch.track(KEY, 1, LIMIT)
        assert heard(watch) == [(TRACKING_LOST, 0, 0, 1)]
    finally:
        node.kill()
    eventually(lambda: said(attempt(engine, b"second", None)) == [FAULT] and engine.unavailable() == 1)
    node.start(empty=True)
    eventually(lambda: said(attempt(engine, b"third", None)) == [YES])
    watch.track(KEY, 1, LIMIT)
    assert heard(watch) == [(NODE_READY, 0, 0, 0)]


def test_a_wrong_password_is_no_lack(watching, node: LocalNode) -> None:
    raw(node, "ACL", "SETUSER", "amy", "on", ">hers", "~*", "+@all")
    _, watch = watching(node.url.replace("//", "//amy:wrong@"))
    watch.track(KEY, 1, LIMIT)
    assert heard(watch) == [(TRACKING_LOST, 0, 0, 0)]


def test_credentials_database_and_name(watching, node: LocalNode) -> None:
    raw(node, "ACL", "SETUSER", "amy", "on", ">hers", "~*", "+@all")
    engine, watch = watching(node.url.replace("//", "//amy:hers@") + "/3?client_name=mine")
    armed(watch)
    (client,) = watchers(node)
    assert (client["user"], client["db"], client["name"], client["resp"]) == ("amy", "3", "mine", "3")
    raw(node.url + "/3", "SET", KEY, "x")
    assert heard(watch) == [changed(engine)]


# ---- a tracker that nobody reads ----


@pytest.mark.timing
@needs_proc
def test_an_unread_tracker_lets_the_watchdog_end(
    watching, valkey: LocalNode, clock, engine_kind: str
) -> None:
    """Its node stays silent, and a reply is pending. The next use has the node checked again."""
    engine, watch = watching(valkey.url)
    armed(watch)
    with paused(valkey):
        watch.track(KEY, 1, SHORT)
        assert heard(watch) == [(TRACKING_LOST, 0, 0, 0)]
        eventually(lambda: watchdogs(engine_kind))
        for _ in range(2):  # the second time, the tracker has no connection
            eventually(lambda: clock(10) or not watchdogs(engine_kind))
            assert engine.idle_since_ns() is not None
            watch.track(KEY, 1, LIMIT)
            eventually(lambda: watchdogs(engine_kind))
    eventually(lambda: engine.unavailable() == 0)
    eventually(lambda: arms(engine, watch, 1))


@pytest.mark.parametrize("first_call", ["track", "wait"])
def test_a_connect_that_nobody_went_on_with_blames_no_node(watching, clock, first_call: str) -> None:
    with ScriptedNode(answer=lambda argv: None, background=lambda argv: None) as node:
        engine, watch = watching(node.url)
        watch.track(KEY, 1, LIMIT)
        clock(600)
        if first_call == "track":
            watch.track(KEY, 0, LIMIT)
        assert heard(watch) == [(TRACKING_LOST, 0, 0, 0)]
        assert engine.unavailable() == 0


@pytest.mark.parametrize("verb", ["close", "disconnect"])
def test_a_tracker_outlives_the_connections_of_its_engine(watching, valkey: LocalNode, verb: str) -> None:
    engine, watch = watching(valkey.url)
    armed(watch)
    getattr(engine, verb)()
    raw(valkey, "SET", KEY, "x")
    assert heard(watch) == [changed(engine)]
    assert armed(watch) == life(engine, -1)


def test_a_tracker_takes_over_no_undo(watching) -> None:
    """Nobody might read the reply. The watchdog's connection gets no reply to its handshake."""
    attempted = [expect("SELECT"), send(OK), expect("SET"), hang_up()]
    answer = by_name(PTTL=b":-2\r\n")
    with ScriptedNode(attempted, [ignore_rest()], answer=lambda one: handshake(one) or answer(one)) as node:
        engine, watch = watching(node.url + "/1")
        assert said(attempt(engine)) == [FAULT]
        eventually(lambda: len(node.peers) > 1)
        eventually(lambda: arms(engine, watch, 1))
        tracking = {one.connection for one in node.received("PTTL")}
        assert [one for one in node.received("EVAL") if one.connection in tracking] == []
        redbolt.close()


def test_an_undo_is_sent_even_if_the_tracker_is_not_reading(watching, node: LocalNode) -> None:
    """The tracker has the only connection, and does not read the reply that is pending there."""
    engine, watch = watching(node.url)
    armed(watch, b"other")
    raw(node, "SET", KEY, TOKEN)
    watch.track(b"other", 1, LIMIT)
    engine.undo(KEY, TOKEN)
    eventually(lambda: raw(node, "EXISTS", KEY) == 0)
    eventually(lambda: not engine.pending(TOKEN))
    assert heard(watch)[0][0] == TTL_REPORTED


# ---- closing ----


@pytest.mark.parametrize("tracking", [True, False])
def test_closing_a_tracker_ends_its_connections(watching, valkey: LocalNode, tracking: bool) -> None:
    _, watch = watching(valkey.url, tracking=tracking)
    armed(watch, channel=TOPIC)
    watch.close()
    eventually(lambda: raw(valkey, "PUBSUB", "NUMSUB", TOPIC)[1] == 0)
    assert watchers(valkey) == []


def test_a_closed_tracker_raises_runtime_error(watching, valkey: LocalNode) -> None:
    _, watch = watching(valkey.url)
    armed(watch)
    watch.close()
    watch.close()
    watch.wake()
    for call in (
        lambda: watch.wait(now_ns() + S),
        lambda: watch.track(KEY, 1, LIMIT),
    ):
        with pytest.raises(RuntimeError):
            call()


def test_no_descriptor_is_left_when_the_engine_is_closed(engine_of, valkeys: LocalNodes) -> None:
    before = fd_count()
    engine = engine_of(*[node.url for node in valkeys])
    watches = [ThreadTracker(engine, tracking) for tracking in (True, False, True)]
    for watch in watches:
        watch.track(KEY, 0b11111, LIMIT)
        heard(watch, 5)
        watch.track(KEY, 0b11111, LIMIT, TOPIC)
        heard(watch, 5)
    attempt(engine, quorum=5)  # waits for all nodes, so that nothing is pending
    for watch in watches[:2]:
        watch.close()
    engine.close()
    assert eventually(lambda: fd_count() <= before + 7)  # the last tracker is in use
    watch = watches[2]
    watch.track(b"another", 0b11111, LIMIT)
    heard(watch, 5)
    watch.close()
    engine.close()
    eventually(lambda: fd_count() <= before)


def test_no_connection_is_opened_by_closing_one_that_is_being_checked(engine_of, valkey, clock) -> None:
    before = fd_count()
    watch = ThreadTracker(engine_of(valkey.url))
    armed(watch)
    clock(3)
    watch.track(KEY, 1, LIMIT)
    watch.close()
    eventually(lambda: fd_count() <= before)


def test_a_tracker_is_closed_when_it_is_garbage_collected(engine_of, valkey: LocalNode) -> None:
    before = fd_count()
    engine = engine_of(valkey.url)
    armed(ThreadTracker(engine))
    gc.collect()
    eventually(lambda: watchers(valkey) == [])
    eventually(lambda: fd_count() <= before)


# ---- connections of a client's own class ----


@pytest.mark.parametrize("protocol", [2, 3])
def test_a_dialled_connection(valkey: LocalNode, protocol: int) -> None:
    pool = redis.ConnectionPool(
        connection_class=OwnConnection,
        host=valkey.host,
        port=valkey.port,
        protocol=protocol,
        client_name="mine",
        db=2,
    )
    engine = engine_for((redbolt.Node.from_client(redis.Redis(connection_pool=pool)),), "pure")
    watch = ThreadTracker(engine)
    try:
        assert armed(watch) == life(engine, -2)
        (client,) = watchers(valkey)
        assert (client["resp"], client["name"], client["db"]) == ("3", "mine", "2")
        raw(valkey.url + "/2", "SET", KEY, "x")
        assert heard(watch) == [changed(engine)]
        assert said(attempt(engine, b"free")) == [YES]
        raw(valkey, "CLIENT", "KILL", "ID", client["id"])
        while (TRACKING_LOST, 0, 0, 0) not in heard(watch):
            pass
        assert armed(watch, b"free")[3] > 0
    finally:
        watch.close()
        engine.close()


def test_a_dialled_connection_to_a_server_without_tracking() -> None:
    with ScriptedNode(answer=by_name(SET=OK), background=WITHOUT["no TRACKING"]) as node:
        pool = redis.ConnectionPool(connection_class=OwnConnection, host=node.host, port=node.port)
        engine = engine_for((redbolt.Node.from_client(redis.Redis(connection_pool=pool)),), "pure")
        watch = ThreadTracker(engine)
        try:
            watch.track(KEY, 1, LIMIT)
            assert heard(watch) == [(TRACKING_LOST, 0, 0, 1)]
            assert said(attempt(engine)) == [YES]
        finally:
            watch.close()
            engine.close()


@pytest.mark.optional  # openssl
def test_a_tls_connection(tmp_path: Path, valkey: LocalNode) -> None:
    with TlsFront(valkey, Certificate(tmp_path)) as front:
        node = redbolt.Node.from_url(f"rediss://localhost:{front.port}?ssl_ca_certs={front.ca}")
        engine = engine_for((node,), "pure")
        watch = ThreadTracker(engine)
        try:
            assert armed(watch) == life(engine, -2)
            for _ in range(3):
                raw(valkey, "SET", KEY, "x")
                assert heard(watch) == [changed(engine)]
                assert armed(watch) == life(engine, -1)
        finally:
            watch.close()
            engine.close()
