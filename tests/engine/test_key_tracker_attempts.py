"""Attempts on a key tracker's connections, requests to some of the nodes, and the order of writes."""

from __future__ import annotations

import threading
import time
from contextlib import ExitStack

import pytest

from redbolt._base.clock import now_ns
from redbolt._engine import TTL_REPORTED
from redbolt._redis.commands import ACQUIRE, REENTRANT_ACQUIRE, RELEASE, TTL
from redbolt._redis.quorum import FAULT, GRANTED, NO, OPEN, REFUSED, UNDECIDED, YES
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import eventually, raw
from tests.support.event_loops import on_linux, packets
from tests.support.key_trackers import LIMIT, SHORT, E, S, armed, changed, heard, life, listening, quiet, take
from tests.support.requests import KEY, TOKEN, InBackground, ask, attempt, by_name, causes, said
from tests.support.resp import NIL, OK, command, error
from tests.support.scripted import Peer, ScriptedNode
from tests.support.steps import Argv, Step, expect, handshake, hang_up, ignore_rest, send, serve, tell, wait

# ---- an attempt and its TTL query in one write ----


@on_linux
def test_an_attempt_and_its_ttl_query_are_sent_in_one_packet(watching) -> None:
    with listening() as node:
        engine, watch = watching(node.url)
        take(engine, watch)
        (peer,) = node.peers
        for _ in range(20):
            heard(watch)
            before = packets(peer)
            assert said(take(engine, watch)) == [YES]
            heard(watch)
            assert packets(peer) == before + 1
            take(engine, watch)
    sent = [one for one in node.received() if one.name in ("SET", "PTTL")]
    assert [one.name for one in sent] == ["SET", "PTTL"] * (len(sent) // 2)
    assert {one.argv for one in sent if one.name == "PTTL"} == {(b"PTTL", KEY)}


def test_an_attempt_and_its_ttl_query_send_the_expected_bytes(watching) -> None:
    both = command(b"SET", KEY, TOKEN, b"NX", b"PX", b"10000") + command(b"PTTL", KEY)
    with ScriptedNode([expect(both), send(NIL, b":77\r\n")], background=handshake) as node:
        engine, watch = watching(node.url)
        votes = take(engine, watch)
        assert (said(votes), votes.verdict) == ([NO], REFUSED)
        assert heard(watch) == [life(engine, 77)]
        hello, tracking = node.received()[:2]
        assert hello.argv == (b"HELLO", b"3")
        assert tracking.argv == (b"CLIENT", b"TRACKING", b"ON", b"NOLOOP")


@pytest.mark.timing
def test_an_attempt_does_not_wait_for_the_reply_to_its_ttl_query(watching) -> None:
    go = threading.Event()
    script = [expect("SET"), expect("PTTL"), send(NIL), wait(go), send(b":5\r\n")]
    with ScriptedNode(script, background=handshake) as node:
        engine, watch = watching(node.url)
        started = time.monotonic()
        assert said(take(engine, watch)) == [NO]
        assert time.monotonic() - started < E
        assert quiet(watch)
        go.set()
        assert heard(watch) == [life(engine, 5)]


def test_a_refused_attempt_tracks_the_key(watching, node: LocalNode) -> None:
    raw(node, "SET", KEY, "other", "PX", 5000)
    engine, watch = watching(node.url)
    assert said(take(engine, watch)) == [NO]
    assert 0 < heard(watch)[0][3] <= 5000
    raw(node, "DEL", KEY)
    assert heard(watch) == [changed(engine)]
    votes = take(engine, watch)
    assert votes.verdict == GRANTED
    assert votes.token == TOKEN
    assert raw(node, "GET", KEY) == TOKEN


def test_a_try_by_a_script_that_the_server_does_not_know_yet(watching, node: LocalNode) -> None:
    """A TTL query follows each variant. The last query follows the variant that was executed."""
    engine, watch = watching(node.url)
    votes = take(engine, watch, command=REENTRANT_ACQUIRE, extra=(b"",))
    assert said(votes) == [YES]
    lives = [event[3] for event in heard(watch, 2)]
    assert lives[0] == -2
    assert 0 < lives[1] <= 10_000
    raw(node, "DEL", KEY)
    assert heard(watch) == [changed(engine)]


def test_a_try_that_misses_its_quorum_is_undone_on_the_same_channel(watching, valkeys: LocalNodes) -> None:
    nodes = list(valkeys)[:3]
    for node in nodes[:2]:
        raw(node, "SET", KEY, "other")
    engine, watch = watching(*[node.url for node in nodes])
    votes = take(engine, watch, token=None)
    assert said(votes)[:2] == [NO, NO]
    eventually(lambda: raw(nodes[2], "EXISTS", KEY) == 0)
    heard(watch, 2)
    eventually(lambda: watch.wait(now_ns() + S // 100) == [] and not engine.pending(votes.token))


# ---- requests to some of the nodes ----


@pytest.mark.parametrize("on_watch", [False, True], ids=["engine", "watch"])
def test_only_the_nodes_of_the_mask_are_asked(watching, on_watch: bool) -> None:
    with ExitStack() as stack:
        nodes = [stack.enter_context(listening()) for _ in range(5)]
        engine, watch = watching(*[node.url for node in nodes])
        votes = take(engine, watch if on_watch else None, nodes=0b01010, quorum=2)
        assert said(votes) == [OPEN, YES, OPEN, YES, OPEN]
        assert causes(votes) == [""] * 5
        assert (votes.verdict, votes.yes, votes.no) == (GRANTED, 2, 0)
        assert votes.maybe_written == 0b01010
        assert [node.received("SET") != [] for node in nodes] == [False, True, False, True, False]
        assert [len(node.peers) for node in nodes] == [0, 1, 0, 1, 0]
        if on_watch:
            assert sorted(heard(watch, 2)) == [life(engine, -2, node=index) for index in (1, 3)]
        assert engine.unavailable() == 0


@pytest.mark.parametrize("on_watch", [False, True], ids=["engine", "watch"])
def test_the_verdict_is_over_those_asked(watching, on_watch: bool) -> None:
    with ExitStack() as stack:
        replies = [OK, NIL, error("OOM no room"), OK]
        nodes = [stack.enter_context(listening(SET=told)) for told in replies]
        engine, watch = watching(*[node.url for node in nodes])
        for mask, quorum, verdict, votes_of in (
            (0b0001, 1, GRANTED, [YES, OPEN, OPEN, OPEN]),
            (0b0010, 1, REFUSED, [OPEN, NO, OPEN, OPEN]),
            (0b0100, 1, UNDECIDED, [OPEN, OPEN, FAULT, OPEN]),
            (0b1011, 2, GRANTED, None),
            (0b0110, 2, REFUSED, None),  # one no, and both would have to say yes
        ):
            votes = take(engine, watch if on_watch else None, nodes=mask, quorum=quorum)
            assert votes.verdict == verdict, bin(mask)
            assert votes_of is None or said(votes) == votes_of
            assert [vote == OPEN for vote in said(votes)][1] or mask & 2


@pytest.mark.parametrize("on_watch", [False, True], ids=["engine", "watch"])
def test_only_those_asked_are_undone_and_suspected(watching, on_watch: bool) -> None:
    with ExitStack() as stack:
        good = stack.enter_context(listening(EVAL=b":1\r\n"))
        silent = [stack.enter_context(listening(SET=None, EVAL=None)) for _ in range(2)]
        engine, watch = watching(good.url, *[node.url for node in silent])
        attempt(engine, b"first", b"first", quorum=1)
        votes = take(engine, watch if on_watch else None, nodes=0b011, quorum=2, node_timeout_ns=SHORT)
        assert said(votes) == [YES, FAULT, OPEN]
        assert votes.verdict == UNDECIDED
        assert engine.unavailable() & 0b101 == 0 or silent[1].received("SET")  # from the first request
        eventually(lambda: [one for one in good.received("EVAL") if TOKEN in one.argv])
        eventually(lambda: [one for one in silent[0].received("EVAL") if TOKEN in one.argv])
        assert [one for one in silent[1].received() if TOKEN in one.argv] == []


def test_a_node_that_is_not_asked_does_not_get_it_behind_an_earlier_write(engine_of) -> None:
    with ExitStack() as stack:
        good = stack.enter_context(listening(EVAL=b":1\r\n"))
        silent = stack.enter_context(listening(SET=None))
        engine = engine_of(good.url, silent.url)
        first = InBackground(lambda: attempt(engine, quorum=2, limit=0.5))
        eventually(lambda: silent.received("SET"))
        take(engine, None, nodes=0b01, quorum=1)
        assert said(first.result()) == [YES, FAULT]
        time.sleep(0.05)
        assert len(silent.received("SET")) == 1


# ---- order of writes and deletes, posted writes ----


def test_a_delete_follows_an_attempt_whose_reply_the_tracker_has_not_read(watching) -> None:
    go, seen = threading.Event(), threading.Event()
    script = [expect("SET"), expect("PTTL"), tell(seen), wait(go), send(OK, b":1\r\n"), serve(by_name())]
    with ScriptedNode(script, answer=by_name(), background=handshake) as node:
        engine, watch = watching(node.url)
        votes = take(engine, watch, node_timeout_ns=SHORT)
        assert said(votes) == [FAULT]
        assert seen.wait(5)
        assert engine.pending(TOKEN)
        votes = ask(engine, RELEASE, TOKEN, limit=0.1)
        assert said(votes) == [FAULT]
        go.set()
        eventually(lambda: watch.wait(now_ns() + S // 100) is not None and not engine.pending(TOKEN))
        assert {one.connection for one in node.received() if TOKEN in one.argv} == {0}
        assert next(one.name for one in node.received() if TOKEN in one.argv) == "SET"
        watch.close()
        engine.close()


def test_a_pending_undo_completes_after_its_tracker_is_closed(watching) -> None:
    go = threading.Event()
    script = [
        expect("SET"),
        expect("PTTL"),
        expect("EVAL"),
        wait(go),
        send(OK, b":1\r\n", b":1\r\n"),
        ignore_rest(),
    ]
    with ScriptedNode(script, answer=by_name(SET=OK), background=handshake) as node:
        engine, watch = watching(node.url)
        assert said(take(engine, watch, node_timeout_ns=SHORT)) == [FAULT]
        watch.close()
        assert engine.pending(TOKEN)
        go.set()
        eventually(lambda: not engine.pending(TOKEN))
        eventually(lambda: said(attempt(engine)) == [YES])
        engine.close()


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


def test_a_posted_write_is_executed(engine_of, node: LocalNode) -> None:
    engine = engine_of(node.url)
    attempt(engine, b"first")
    engine.post(ACQUIRE, KEY, (TOKEN, b"5000"))
    eventually(lambda: raw(node, "GET", KEY) == TOKEN)
    assert 0 < raw(node, "PTTL", KEY) <= 5000
    eventually(lambda: not engine.pending(TOKEN))
    assert raw(node, "GET", KEY) == TOKEN  # it is not undone


def test_a_posted_acquire_does_not_overwrite_another_holder(engine_of, node: LocalNode) -> None:
    engine = engine_of(node.url)
    attempt(engine, b"first")
    raw(node, "SET", KEY, "other")
    engine.post(ACQUIRE, KEY, (TOKEN, b"5000"))
    ask(engine, TTL)
    eventually(lambda: not engine.pending(TOKEN))
    assert raw(node, "GET", KEY) == b"other"


def test_a_delete_follows_a_posted_write(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK, DELIFEQ=b":1\r\n", EVAL=b":1\r\n")) as node:
        engine = engine_of(node.url)
        attempt(engine, b"first", b"first")
        engine.post(ACQUIRE, KEY, (TOKEN, b"5000"))
        assert engine.pending(TOKEN)
        assert said(ask(engine, RELEASE, TOKEN)) == [YES]
        sent = [one for one in node.received() if TOKEN in one.argv]
        assert [one.name for one in sent] == ["SET", "DELIFEQ"]
        assert sent[0].argv == (b"SET", KEY, TOKEN, b"NX", b"PX", b"5000")
        assert {one.connection for one in sent} == {0}
        eventually(lambda: not engine.pending(TOKEN))


def test_a_delete_follows_a_posted_write_of_another_thread(engine_of) -> None:
    """With several connection sets, the delete goes on that of the write, also if no thread waits for it."""
    held_back = threading.Event()

    def answer_late(peer: Peer) -> None:
        held_back.wait(5)
        peer.send(OK)

    def slow(argv: Argv) -> bytes | Step | None:
        return Step("answer late", answer_late) if b"slow" in argv else OK

    with ScriptedNode(answer=by_name(SET=slow, DELIFEQ=b":1\r\n", EVAL=b":1\r\n")) as node:
        engine = engine_of(node.url)
        first = InBackground(lambda: attempt(engine, b"slow", b"slow"))
        eventually(lambda: node.received("SET"))
        attempt(engine, b"second", b"second")  # on a second connection set
        engine.post(ACQUIRE, KEY, (TOKEN, b"5000"))
        held_back.set()
        first.result()  # the first connection set is idle, and the next to be used
        assert said(ask(engine, RELEASE, TOKEN)) == [YES]
        sent = [one for one in node.received() if TOKEN in one.argv]
        assert sent[0].name == "SET"
        assert len({one.connection for one in sent}) == 1
        engine.undo(KEY, TOKEN)
        eventually(lambda: not engine.pending(TOKEN))


def test_a_posted_write_follows_an_earlier_one_of_its_token(engine_of) -> None:
    """The earlier write is unanswered, on a connection that another thread uses."""
    go = threading.Event()
    script = [expect("SET"), wait(go), send(OK), expect("SET"), send(NIL), serve(by_name())]
    with ScriptedNode(script, answer=by_name(SET=OK)) as node:
        engine = engine_of(node.url)
        first = InBackground(lambda: attempt(engine))
        eventually(lambda: node.received("SET"))
        attempt(engine, b"second", b"second")  # on another connection set
        engine.post(ACQUIRE, KEY, (TOKEN, b"5000"))
        go.set()
        assert said(first.result()) == [YES]
        eventually(lambda: not engine.pending(TOKEN))
        assert {one.connection for one in node.received("SET") if TOKEN in one.argv} == {0}
        engine.close()


def test_a_posted_write_goes_only_to_the_nodes_of_the_mask(engine_of) -> None:
    with ExitStack() as stack:
        nodes = [stack.enter_context(ScriptedNode(answer=by_name(SET=OK))) for _ in range(3)]
        engine = engine_of(*[node.url for node in nodes])
        attempt(engine, b"first", b"first", quorum=3)
        engine.post(ACQUIRE, KEY, (TOKEN, b"5000"), 0b101)
        attempt(engine, b"second", b"second", quorum=3)
        assert [len([one for one in node.received() if TOKEN in one.argv]) for node in nodes] == [1, 0, 1]


@pytest.mark.slow
def test_a_posted_write_that_was_not_answered_is_undone_on_the_next_connection(engine_of) -> None:
    script = [expect("SET"), send(OK), expect("SET"), hang_up()]
    with ScriptedNode(script, answer=by_name(SET=OK, EVAL=b":1\r\n")) as node:
        engine = engine_of(node.url)
        attempt(engine, b"first", b"first")
        engine.post(ACQUIRE, KEY, (TOKEN, b"5000"))
        node.check()
        eventually(lambda: [one for one in node.received("EVAL") if TOKEN in one.argv])
        eventually(lambda: not engine.pending(TOKEN))
        (undo,) = [one for one in node.received("EVAL") if TOKEN in one.argv]
        assert undo.argv[2:] == (b"1", KEY, TOKEN)


def test_a_posted_write_is_not_sent_to_an_unresponsive_node(engine_of, valkey: LocalNode) -> None:
    engine = engine_of(valkey.url)
    attempt(engine, b"first", b"first")
    valkey.pause()
    assert said(attempt(engine, b"second", b"second", limit=0.05)) == [FAULT]
    engine.post(ACQUIRE, KEY, (TOKEN, b"5000"))
    time.sleep(0.1)
    valkey.resume()
    eventually(lambda: said(attempt(engine, b"third", None)) == [YES])
    assert raw(valkey, "EXISTS", KEY) == 0
    assert not engine.pending(TOKEN)
