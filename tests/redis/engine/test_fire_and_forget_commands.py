"""A posted command is fire-and-forget: it is sent with the next command, or alone after a short delay."""

from __future__ import annotations

import socket
import struct
import sys
import threading
import time
from contextlib import ExitStack

import pytest

from redbolt._redis.engine import Engine
from redbolt._redis.engine.contract import MAX_KEY
from redbolt._redis.protocol.commands import ACQUIRE, DELETE_RECEIPT, RELEASE
from redbolt._redis.protocol.quorum import FAULT, NO, YES
from redbolt.local import LocalNode
from tests.support.clients import SLACK, eventually, raw
from tests.support.event_loops import received_commands
from tests.support.proxy import FaultProxy
from tests.support.requests import (
    KEY,
    TOKEN,
    InBackground,
    attempt,
    by_command,
    causes,
    node_votes,
    send_request,
    warmed_up,
)
from tests.support.resp import NIL, OK, error
from tests.support.scripted_node import Peer, ScriptedNode
from tests.support.steps import Argv, Step, expect, hang_up, ignore_rest, reset, send, serve, wait
from tests.support.timing_checks import timing_check

TOLERANCE = 0.15 * SLACK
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


# ---- when a posted command is sent ----


@on_linux
def test_fire_and_forget_command_shares_a_packet_with_the_next_command(engine_of) -> None:
    with ScriptedNode(answer=by_command(SET=OK, DEL=b":1\r\n")) as node:
        engine = engine_of(node.url)
        attempt(engine)
        (peer,) = node.peers
        together = 0
        for number in range(20):
            before = packets(peer)
            post(engine, b"latch %d" % number)
            assert node_votes(attempt(engine)) == [YES]
            together += packets(peer) == before + 1  # a slow machine may send the DEL separately
        assert together > 0
        assert received_commands(node) == ["SET"] + ["DEL", "SET"] * 20
        assert [command.argv[1] for command in node.received("DEL")] == [b"latch %d" % i for i in range(20)]
        assert len(node.peers) == 1


@pytest.mark.timing
def test_fire_and_forget_command_is_sent_after_a_delay_if_no_command_follows(engine_of) -> None:
    with ScriptedNode(answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        attempt(engine)
        for number in range(1, 4):
            started = time.monotonic()
            post(engine)
            eventually(lambda number=number: len(node.received("DEL")) == number)  # type: ignore[misc]
            delay = node.received("DEL")[-1].at - started
            assert delay > 0.03
            with timing_check():
                assert delay < 0.05 + TOLERANCE
        assert [command.argv for command in node.received("DEL")] == [(b"DEL", LATCH)] * 3
        with timing_check():
            assert node_votes(attempt(engine)) == [YES]
            assert len(node.peers) == 1


def test_fire_and_forget_command_is_dropped_if_there_is_no_connection(engine_of) -> None:
    with ScriptedNode(answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        post(engine)
        assert node_votes(attempt(engine)) == [YES]
        assert received_commands(node) == ["SET"]
        post(engine)
        engine.close()
        assert node_votes(attempt(engine)) == [YES]
        assert received_commands(node).count("SET") == 2
        assert set(received_commands(node)) <= {"SET", "DEL"}


def test_fire_and_forget_command_rejects_a_key_that_is_too_long(engine_of) -> None:
    with ScriptedNode(answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        attempt(engine)
        with pytest.raises(ValueError, match="at most"):
            post(engine, b"k" * (MAX_KEY + 1))
        assert node_votes(attempt(engine)) == [YES]
        assert received_commands(node) == ["SET", "SET"]


# ---- replies to posted commands ----

REPLIES = [b":1\r\n", b":0\r\n", error("LOADING server is loading"), error("NOPERM no DEL for you")]


@pytest.mark.parametrize("post_reply", REPLIES, ids=repr)
@pytest.mark.parametrize(("vote", "answer"), [(YES, OK), (NO, NIL), (FAULT, error("OOM no room"))])
def test_reply_to_a_fire_and_forget_command_is_not_counted_as_a_vote(
    engine_of, post_reply: bytes, vote: int, answer: bytes
) -> None:
    held_back: list[Argv] = []

    def reply(argv: Argv) -> bytes | None:
        if argv[0] == b"DEL":
            held_back.append(argv)  # answered together with the next command
            return None
        if argv[0] == b"SET" and held_back:
            return post_reply * len(held_back) + answer
        return OK if argv[0] == b"SET" else b":0\r\n"

    with ScriptedNode(answer=reply) as node:
        engine = engine_of(node.url)
        attempt(engine)
        post(engine)
        post(engine)
        assert node_votes(attempt(engine)) == [vote]
        held_back.clear()
        assert node_votes(attempt(engine)) == [YES]
        assert len(node.peers) == 1


@pytest.mark.parametrize("post_reply", [b":7\r\n", b"$2\r\nhi\r\n", b"*1\r\n:1\r\n"], ids=repr)
def test_a_reply_of_the_wrong_kind_ends_the_connection(engine_of, post_reply: bytes) -> None:
    script = [expect("SET"), send(OK), expect("DEL"), expect("SET"), send(post_reply, OK), ignore_rest()]
    with ScriptedNode(script, answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        attempt(engine)
        post(engine)
        votes = attempt(engine)
        assert node_votes(votes) == [FAULT]
        assert causes(votes) == ["the server's reply does not match the command"]
        eventually(lambda: not engine.pending(TOKEN), what="the attempt is undone")
        assert node_votes(eventually(lambda: _attempt_expecting_grant(engine))) == [YES]


def _attempt_expecting_grant(engine: Engine):
    votes = attempt(engine)
    assert node_votes(votes) == [YES], causes(votes)
    return votes


def test_fire_and_forget_receipt_delete_makes_no_token_pending(engine_of) -> None:
    with ScriptedNode(answer=by_command(SET=OK, DEL=None)) as node:
        engine = engine_of(node.url)
        attempt(engine)
        post(engine)
        eventually(lambda: node.received("DEL"))  # the DEL stays unanswered
        assert not engine.pending(LATCH)
        assert not engine.pending(TOKEN)
        assert not engine.pending(b"")


# ---- faults ----


@pytest.mark.parametrize("end", [hang_up, reset])
def test_fire_and_forget_command_is_not_resent_after_a_disconnect(engine_of, end) -> None:
    proceed = threading.Event()
    script: list[Step] = [expect("SET"), send(OK), wait(proceed), end()]
    with ScriptedNode(script, answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        attempt(engine)
        post(engine)
        proceed.set()
        node.check()
        assert node_votes(eventually(lambda: _attempt_expecting_grant(engine))) == [YES]
        assert [
            command.argv for command in node.received() if command.connection > 0 and LATCH in command.argv
        ] == []


def test_engine_reconnects_after_a_reset_with_a_fire_and_forget_command_unanswered(engine_of) -> None:
    script = [expect("SET"), send(OK), expect("DEL"), reset()]
    with ScriptedNode(script, answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        attempt(engine)
        post(engine)
        node.check()
        assert node_votes(eventually(lambda: _attempt_expecting_grant(engine))) == [YES]
        post(engine)
        assert node_votes(attempt(engine)) == [YES]
        assert len(node.peers) == 2


@pytest.mark.timing
@pytest.mark.slow
def test_connection_that_never_answers_a_fire_and_forget_command_is_replaced(engine_of) -> None:
    script = [expect("SET"), send(OK), expect("DEL"), ignore_rest()]
    with ScriptedNode(script, answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        attempt(engine)
        post(engine)
        eventually(lambda: node.received("DEL"))
        votes = attempt(engine, limit=0.05)
        with timing_check():
            assert node_votes(votes) == [FAULT]  # the attempt is stuck behind the unanswered DEL
        assert node_votes(eventually(lambda: _attempt_expecting_grant(engine), 10)) == [YES]
        assert [command for command in node.received("DEL") if command.connection] == []


def test_fire_and_forget_commands_do_not_pile_up_for_a_paused_server(engine_of, valkey) -> None:
    engine = engine_of(valkey.url)
    attempt(engine)
    raw(valkey, "CONFIG", "RESETSTAT")
    valkey.pause()
    for _ in range(200):
        post(engine, b"k" * 60_000)
    valkey.resume()
    assert eventually(lambda: node_votes(attempt(engine, b"another")) == [YES], 10)
    ran = raw(valkey, "INFO", "commandstats").get("cmdstat_del", {"calls": 0})["calls"]
    assert ran < 20


def test_concurrent_fire_and_forget_commands_disturb_no_request_and_are_not_duplicated(engine_of) -> None:
    with ScriptedNode(answer=by_command(SET=OK, DELIFEQ=b":1\r\n", DEL=b":1\r\n")) as node:
        engine = engine_of(node.url)

        def work(number: int) -> int:
            granted = 0
            for i in range(50):
                token = b"%d-%d" % (number, i)
                granted += node_votes(attempt(engine, b"key %d" % number, token)) == [YES]
                post(engine, b"latch of " + token)
                granted += node_votes(send_request(engine, RELEASE, token, key=b"key %d" % number)) == [YES]
            return granted

        threads = [InBackground(lambda number=number: work(number)) for number in range(4)]  # type: ignore[misc]
        assert [thread.result(60) for thread in threads] == [100] * 4
        posted = [command.argv[1] for command in node.received("DEL")]
        assert len(set(posted)) == len(posted)
        assert 0 < len(posted) <= 200


def test_send_delay_of_a_fire_and_forget_command_does_not_time_out_the_node(engine_of, clock) -> None:
    """The posted command is still unanswered when the next command follows."""
    with ScriptedNode(answer=by_command(SET=OK)) as node, FaultProxy(node) as proxy:
        engine = engine_of(proxy.url)
        attempt(engine)
        proxy.delay(down=0.05)
        post(engine)
        clock(1.1)
        assert node_votes(attempt(engine, limit=5)) == [YES]


# ---- posted writes ----


def test_fire_and_forget_write_is_sent_without_delay(engine_of, valkey, clock) -> None:
    """A delayed write could reach the server after its token's release, and recreate the key."""
    clock(3600)
    engine = engine_of(valkey.url)
    attempt(engine, b"first", b"first")
    engine.post(ACQUIRE, KEY, (TOKEN, b"60000"))
    clock(-3600)  # a delayed command would now wait for an hour
    eventually(lambda: raw(valkey, "GET", KEY) == TOKEN)


def withholding_the_write(answer):
    """Wrap a handler so that the reply to the SET of TOKEN is withheld until the token's delete arrives."""
    withheld = []

    def withhold(argv: Argv):
        if TOKEN in argv and argv[0] == b"SET":
            return withheld.append(OK)
        return withheld.pop() + answer(argv) if withheld and argv[0] != b"SET" else answer(argv)

    return withhold


def test_delete_uses_the_connection_of_an_unanswered_fire_and_forget_write(engine_of) -> None:
    with ScriptedNode(
        answer=withholding_the_write(by_command(SET=OK, DELIFEQ=b":1\r\n", EVAL=b":1\r\n"))
    ) as node:
        engine = warmed_up(engine_of(node.url), RELEASE)
        attempt(engine, b"first", b"first")
        engine.post(ACQUIRE, KEY, (TOKEN, b"5000"))
        assert engine.pending(TOKEN)
        assert node_votes(send_request(engine, RELEASE, TOKEN)) == [YES]
        sent = [command for command in node.received() if TOKEN in command.argv]
        assert [command.name for command in sent] == ["SET", "DELIFEQ"]
        assert sent[0].argv == (b"SET", KEY, TOKEN, b"NX", b"PX", b"5000")
        assert {command.connection for command in sent} == {0}
        eventually(lambda: not engine.pending(TOKEN))


def test_delete_uses_the_connection_of_a_fire_and_forget_write_even_if_another_is_idle(engine_of) -> None:
    """The delete uses the posted write's connection, although another idle connection is next in the pool."""
    held_back = threading.Event()

    def answer_late(peer: Peer) -> None:
        held_back.wait(5)
        peer.send(OK)

    def slow(argv: Argv) -> bytes | Step | None:
        return Step("answer late", answer_late) if b"slow" in argv else OK

    with ScriptedNode(
        answer=withholding_the_write(by_command(SET=slow, DELIFEQ=b":1\r\n", EVAL=b":1\r\n"))
    ) as node:
        engine = engine_of(node.url)
        first = InBackground(lambda: attempt(engine, b"slow", b"slow"))
        eventually(lambda: node.received("SET"))
        attempt(engine, b"second", b"second")  # on a second connection set
        engine.post(ACQUIRE, KEY, (TOKEN, b"5000"))
        held_back.set()
        first.result()  # the first connection set is idle, and the next to be used
        assert node_votes(send_request(engine, RELEASE, TOKEN)) == [YES]
        sent = [command for command in node.received() if TOKEN in command.argv]
        assert sent[0].name == "SET"
        assert len({command.connection for command in sent}) == 1
        engine.undo(KEY, TOKEN)
        eventually(lambda: not engine.pending(TOKEN))


def test_fire_and_forget_write_is_queued_behind_an_earlier_write_of_its_token(engine_of) -> None:
    """The earlier write is unanswered, on a connection that another thread uses."""
    proceed = threading.Event()
    script = [expect("SET"), wait(proceed), send(OK), expect("SET"), send(NIL), serve(by_command())]
    with ScriptedNode(script, answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        first = InBackground(lambda: attempt(engine))
        eventually(lambda: node.received("SET"))
        attempt(engine, b"second", b"second")  # on another connection set
        engine.post(ACQUIRE, KEY, (TOKEN, b"5000"))
        proceed.set()
        assert node_votes(first.result()) == [YES]
        eventually(lambda: not engine.pending(TOKEN))
        assert {command.connection for command in node.received("SET") if TOKEN in command.argv} == {0}
        engine.close()


def test_fire_and_forget_write_is_sent_only_to_nodes_in_the_mask(engine_of) -> None:
    with ExitStack() as stack:
        nodes = [stack.enter_context(ScriptedNode(answer=by_command(SET=OK))) for _ in range(3)]
        engine = engine_of(*[node.url for node in nodes])
        attempt(engine, b"first", b"first", quorum=3)
        engine.post(ACQUIRE, KEY, (TOKEN, b"5000"), 0b101)
        attempt(engine, b"second", b"second", quorum=3)
        assert [len([command for command in node.received() if TOKEN in command.argv]) for node in nodes] == [
            1,
            0,
            1,
        ]


@pytest.mark.slow
def test_unanswered_fire_and_forget_write_is_undone_on_the_next_connection(engine_of) -> None:
    script = [expect("SET"), send(OK), expect("SET"), hang_up()]
    with ScriptedNode(script, answer=by_command(SET=OK, EVAL=b":1\r\n")) as node:
        engine = engine_of(node.url)
        attempt(engine, b"first", b"first")
        engine.post(ACQUIRE, KEY, (TOKEN, b"5000"))
        node.check()
        eventually(lambda: [command for command in node.received("EVAL") if TOKEN in command.argv])
        eventually(lambda: not engine.pending(TOKEN))
        (undo,) = [command for command in node.received("EVAL") if TOKEN in command.argv]
        assert undo.argv[2:] == (b"1", KEY, TOKEN)


@pytest.mark.timing
def test_fire_and_forget_write_is_not_sent_to_an_unresponsive_node(engine_of, valkey: LocalNode) -> None:
    engine = engine_of(valkey.url)
    attempt(engine, b"first", b"first")
    valkey.pause()
    assert node_votes(attempt(engine, b"second", b"second", limit=0.05)) == [FAULT]
    engine.post(ACQUIRE, KEY, (TOKEN, b"5000"))
    time.sleep(0.1)
    valkey.resume()
    eventually(lambda: node_votes(attempt(engine, b"third", None)) == [YES])
    with timing_check():
        assert raw(valkey, "EXISTS", KEY) == 0
        assert not engine.pending(TOKEN)


@pytest.mark.parametrize("engine_kind", ["pure"])
def test_late_fire_and_forget_command_sent_with_an_undo_causes_no_timeout(engine_of, valkey, clock) -> None:
    with FaultProxy(valkey) as proxy:
        engine = engine_of(proxy.url)
        attempt(engine)
        proxy.delay(down=0.1)
        with engine._pool.lock:  # blocks the watchdog, so that it sends both commands together
            post(engine)
            clock(1.1)
            engine.undo(KEY, TOKEN)

        eventually(lambda: raw(valkey, "EXISTS", KEY) == 0)
        assert node_votes(attempt(engine, limit=5)) == [YES]
