"""A posted command is sent with the next command, or shortly after by itself. No result depends on it."""

from __future__ import annotations

import socket
import struct
import sys
import threading
import time
from contextlib import ExitStack

import pytest

from redbolt._engine import Engine
from redbolt._engine.contract import MAX_KEY
from redbolt._redis.commands import ACQUIRE, DELETE_RECEIPT, RELEASE
from redbolt._redis.quorum import FAULT, NO, YES
from redbolt.local import LocalNode
from tests.support.clients import SLACK, eventually, raw
from tests.support.event_loops import names
from tests.support.proxy import FaultProxy
from tests.support.requests import KEY, TOKEN, InBackground, ask, attempt, by_name, causes, said, warmed_up
from tests.support.resp import NIL, OK, error
from tests.support.scripted import Peer, ScriptedNode
from tests.support.steps import Argv, Step, expect, hang_up, ignore_rest, reset, send, serve, wait
from tests.support.time_checks import check_of_time

E = 0.15 * SLACK
LATCH = b"latch"

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts the packets of a connection")


def post(engine: Engine, key: bytes = LATCH) -> None:
    engine.post(DELETE_RECEIPT, key, ())


def packets(peer: Peer) -> int:
    """The number of data packets received on a connection: `tcpi_data_segs_in` of its tcp_info."""
    info = peer._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 160)
    assert len(info) == 160
    (count,) = struct.unpack_from("I", info, 152)
    return int(count)


# ---- with the next command, or alone ----


@on_linux
def test_it_goes_along_with_the_next_command_in_one_packet(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK, DEL=b":1\r\n")) as node:
        engine = engine_of(node.url)
        attempt(engine)
        (peer,) = node.peers
        together = 0
        for number in range(20):
            before = packets(peer)
            post(engine, b"latch %d" % number)
            assert said(attempt(engine)) == [YES]
            together += packets(peer) == before + 1  # a slow machine may send it alone
        assert together > 0
        assert names(node) == ["SET"] + ["DEL", "SET"] * 20
        assert [one.argv[1] for one in node.received("DEL")] == [b"latch %d" % i for i in range(20)]
        assert len(node.peers) == 1


@pytest.mark.timing
def test_it_goes_alone_when_nothing_comes(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK)) as node:
        engine = engine_of(node.url)
        attempt(engine)
        for number in range(1, 4):
            started = time.monotonic()
            post(engine)
            eventually(lambda number=number: len(node.received("DEL")) == number)  # type: ignore[misc]
            delay = node.received("DEL")[-1].at - started
            assert delay > 0.03
            with check_of_time():
                assert delay < 0.05 + E
        assert [one.argv for one in node.received("DEL")] == [(b"DEL", LATCH)] * 3
        with check_of_time():
            assert said(attempt(engine)) == [YES]
            assert len(node.peers) == 1


def test_without_a_connection_nothing_is_sent(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK)) as node:
        engine = engine_of(node.url)
        post(engine)
        assert said(attempt(engine)) == [YES]
        assert names(node) == ["SET"]
        post(engine)
        engine.close()
        assert said(attempt(engine)) == [YES]
        assert names(node).count("SET") == 2
        assert set(names(node)) <= {"SET", "DEL"}


def test_a_key_that_is_too_long_is_refused(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK)) as node:
        engine = engine_of(node.url)
        attempt(engine)
        with pytest.raises(ValueError, match="at most"):
            post(engine, b"k" * (MAX_KEY + 1))
        assert said(attempt(engine)) == [YES]
        assert names(node) == ["SET", "SET"]


# ---- its reply is not a vote ----

REPLIES = [b":1\r\n", b":0\r\n", error("LOADING server is loading"), error("NOPERM no DEL for you")]


@pytest.mark.parametrize("told", REPLIES, ids=repr)
@pytest.mark.parametrize(("vote", "answer"), [(YES, OK), (NO, NIL), (FAULT, error("OOM no room"))])
def test_its_reply_is_not_a_vote(engine_of, told: bytes, vote: int, answer: bytes) -> None:
    held_back: list[Argv] = []

    def reply(argv: Argv) -> bytes | None:
        if argv[0] == b"DEL":
            held_back.append(argv)  # its reply comes with the next one
            return None
        if argv[0] == b"SET" and held_back:
            return told * len(held_back) + answer
        return OK if argv[0] == b"SET" else b":0\r\n"

    with ScriptedNode(answer=reply) as node:
        engine = engine_of(node.url)
        attempt(engine)
        post(engine)
        post(engine)
        assert said(attempt(engine)) == [vote]
        held_back.clear()
        assert said(attempt(engine)) == [YES]
        assert len(node.peers) == 1


@pytest.mark.parametrize("told", [b":7\r\n", b"$2\r\nhi\r\n", b"*1\r\n:1\r\n"], ids=repr)
def test_a_reply_of_the_wrong_kind_ends_the_connection(engine_of, told: bytes) -> None:
    script = [expect("SET"), send(OK), expect("DEL"), expect("SET"), send(told, OK), ignore_rest()]
    with ScriptedNode(script, answer=by_name(SET=OK)) as node:
        engine = engine_of(node.url)
        attempt(engine)
        post(engine)
        votes = attempt(engine)
        assert said(votes) == [FAULT]
        assert causes(votes) == ["the server's reply does not match the command"]
        eventually(lambda: not engine.pending(TOKEN), what="the try is undone")
        assert said(eventually(lambda: _granted(engine))) == [YES]


def _granted(engine: Engine):
    votes = attempt(engine)
    assert said(votes) == [YES], causes(votes)
    return votes


def test_it_is_not_a_write_of_any_token(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK, DEL=None)) as node:
        engine = engine_of(node.url)
        attempt(engine)
        post(engine)
        eventually(lambda: node.received("DEL"))  # the node never replies to it
        assert not engine.pending(LATCH)
        assert not engine.pending(TOKEN)
        assert not engine.pending(b"")


# ---- faults ----


@pytest.mark.parametrize("end", [hang_up, reset])
def test_it_is_lost_with_its_connection(engine_of, end) -> None:
    go = threading.Event()
    script: list[Step] = [expect("SET"), send(OK), wait(go), end()]
    with ScriptedNode(script, answer=by_name(SET=OK)) as node:
        engine = engine_of(node.url)
        attempt(engine)
        post(engine)
        go.set()
        node.check()
        assert said(eventually(lambda: _granted(engine))) == [YES]
        assert [one.argv for one in node.received() if one.connection > 0 and LATCH in one.argv] == []


def test_a_connection_that_ends_with_its_reply_missing(engine_of) -> None:
    script = [expect("SET"), send(OK), expect("DEL"), reset()]
    with ScriptedNode(script, answer=by_name(SET=OK)) as node:
        engine = engine_of(node.url)
        attempt(engine)
        post(engine)
        node.check()
        assert said(eventually(lambda: _granted(engine))) == [YES]
        post(engine)
        assert said(attempt(engine)) == [YES]
        assert len(node.peers) == 2


@pytest.mark.timing
@pytest.mark.slow
def test_a_node_that_never_answers_it_is_connected_anew(engine_of) -> None:
    script = [expect("SET"), send(OK), expect("DEL"), ignore_rest()]
    with ScriptedNode(script, answer=by_name(SET=OK)) as node:
        engine = engine_of(node.url)
        attempt(engine)
        post(engine)
        eventually(lambda: node.received("DEL"))
        votes = attempt(engine, limit=0.05)
        with check_of_time():
            assert said(votes) == [FAULT]  # its own reply would come after the missing one
        assert said(eventually(lambda: _granted(engine), 10)) == [YES]
        assert [one for one in node.received("DEL") if one.connection] == []


def test_a_server_that_sleeps_cannot_make_it_pile_up(engine_of, valkey) -> None:
    engine = engine_of(valkey.url)
    attempt(engine)
    raw(valkey, "CONFIG", "RESETSTAT")
    valkey.pause()
    for _ in range(200):
        post(engine, b"k" * 60_000)
    valkey.resume()
    assert eventually(lambda: said(attempt(engine, b"another")) == [YES], 10)
    ran = raw(valkey, "INFO", "commandstats").get("cmdstat_del", {"calls": 0})["calls"]
    assert ran < 20


def test_posts_of_many_threads_go_all_right(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK, DELIFEQ=b":1\r\n", DEL=b":1\r\n")) as node:
        engine = engine_of(node.url)

        def work(number: int) -> int:
            granted = 0
            for i in range(50):
                token = b"%d-%d" % (number, i)
                granted += said(attempt(engine, b"key %d" % number, token)) == [YES]
                post(engine, b"latch of " + token)
                granted += said(ask(engine, RELEASE, token, key=b"key %d" % number)) == [YES]
            return granted

        threads = [InBackground(lambda number=number: work(number)) for number in range(4)]  # type: ignore[misc]
        assert [thread.result(60) for thread in threads] == [100] * 4
        posted = [one.argv[1] for one in node.received("DEL")]
        assert len(set(posted)) == len(posted)
        assert 0 < len(posted) <= 200


def test_a_pause_before_it_is_sent_does_not_count_against_the_node(engine_of, clock) -> None:
    """The node has not answered it yet when the next command follows."""
    with ScriptedNode(answer=by_name(SET=OK)) as node, FaultProxy(node) as proxy:
        engine = engine_of(proxy.url)
        attempt(engine)
        proxy.delay(down=0.05)
        post(engine)
        clock(1.1)
        assert said(attempt(engine, limit=5)) == [YES]


# ---- posted writes ----


def test_posted_write_is_sent_without_delay(engine_of, valkey, clock) -> None:
    """A delayed write could follow the release of its token."""
    clock(3600)
    engine = engine_of(valkey.url)
    attempt(engine, b"first", b"first")
    engine.post(ACQUIRE, KEY, (TOKEN, b"60000"))
    clock(-3600)  # a delayed command would now wait for an hour
    eventually(lambda: raw(valkey, "GET", KEY) == TOKEN)


def withholding_the_write(answer):
    """Answers the SET of TOKEN only together with its delete."""
    withheld = []

    def withhold(argv: Argv):
        if TOKEN in argv and argv[0] == b"SET":
            return withheld.append(OK)
        return withheld.pop() + answer(argv) if withheld and argv[0] != b"SET" else answer(argv)

    return withhold


def test_a_delete_follows_a_posted_write(engine_of) -> None:
    with ScriptedNode(
        answer=withholding_the_write(by_name(SET=OK, DELIFEQ=b":1\r\n", EVAL=b":1\r\n"))
    ) as node:
        engine = warmed_up(engine_of(node.url), RELEASE)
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

    with ScriptedNode(
        answer=withholding_the_write(by_name(SET=slow, DELIFEQ=b":1\r\n", EVAL=b":1\r\n"))
    ) as node:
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


@pytest.mark.timing
def test_a_posted_write_is_not_sent_to_an_unresponsive_node(engine_of, valkey: LocalNode) -> None:
    engine = engine_of(valkey.url)
    attempt(engine, b"first", b"first")
    valkey.pause()
    assert said(attempt(engine, b"second", b"second", limit=0.05)) == [FAULT]
    engine.post(ACQUIRE, KEY, (TOKEN, b"5000"))
    time.sleep(0.1)
    valkey.resume()
    eventually(lambda: said(attempt(engine, b"third", None)) == [YES])
    with check_of_time():
        assert raw(valkey, "EXISTS", KEY) == 0
        assert not engine.pending(TOKEN)


@pytest.mark.parametrize("engine_kind", ["pure"])
def test_a_pause_does_not_count_against_the_node_if_an_undo_takes_it_along(engine_of, valkey, clock) -> None:
    with FaultProxy(valkey) as proxy:
        engine = engine_of(proxy.url)
        attempt(engine)
        proxy.delay(down=0.1)
        with engine._pool.lock:  # the watchdog finds both commands after the pause
            post(engine)
            clock(1.1)
            engine.undo(KEY, TOKEN)

        eventually(lambda: raw(valkey, "EXISTS", KEY) == 0)
        assert said(attempt(engine, limit=5)) == [YES]
