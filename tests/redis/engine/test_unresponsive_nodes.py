"""A node that does not reply is skipped until it does. No commands pile up for it, and no undo is lost."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

import pytest

from redbolt._redis.engine import Engine
from redbolt._redis.protocol.commands import EXISTS, EXTEND, IS_OWNER, RELEASE, TYPE, Command
from redbolt._redis.protocol.quorum import FAULT, GRANTED, UNDECIDED, YES
from tests.support.clients import SLACK, eventually
from tests.support.event_loops import received_commands
from tests.support.requests import (
    KEY,
    TOKEN,
    attempt,
    by_command,
    causes,
    node_votes,
    send_request,
    with_new_engines,
)
from tests.support.resp import NIL, OK, PONG, error, push
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import (
    Answer,
    Argv,
    Step,
    expect,
    expect_end,
    hang_up,
    ignore_rest,
    send,
    serve,
    sleep,
    tell,
    wait,
)
from tests.support.timing_checks import timing_check

TOLERANCE = 0.15 * SLACK
SHORT_TIMEOUT = 0.02  # seconds: the node timeout of requests that get no reply
SKIPPED_MESSAGE = (
    f"left out until it answers again: no answer within {round(SHORT_TIMEOUT * SLACK * 1000)} ms"
)

SKIPPED_COMMANDS: list[tuple[Command, tuple[bytes, ...]]] = [
    (EXTEND, (TOKEN, b"5000")),
    (EXISTS, ()),
    (IS_OWNER, (TOKEN, b"5")),
    (TYPE, ()),
]


def try_acquire(engine: Engine) -> bool:
    return node_votes(attempt(engine, token=b"next")) == [YES]


def make_unresponsive(engine: Engine, limit: float = SHORT_TIMEOUT) -> None:
    votes = attempt(engine, limit=limit)
    assert votes.verdict == UNDECIDED
    with timing_check():
        assert causes(votes) == [f"no answer within {round(limit * SLACK * 1000)} ms"]


# ---- skipping an unresponsive node ----


@pytest.mark.timing
@pytest.mark.every_case
def test_an_unresponsive_node_receives_only_deletes(engine_of) -> None:
    with ScriptedNode([ignore_rest()], answer=by_command()) as node:
        engine = engine_of(node.url)
        make_unresponsive(engine)
        started = time.monotonic()
        with timing_check():
            for _ in range(20):
                votes = attempt(engine, token=None, limit=5.0)
                assert (node_votes(votes), causes(votes)) == ([FAULT], [SKIPPED_MESSAGE])
            for command, args in SKIPPED_COMMANDS:
                votes = send_request(engine, command, *args, limit=5.0)
                assert (node_votes(votes), causes(votes)) == ([FAULT], [SKIPPED_MESSAGE])
            assert time.monotonic() - started < TOLERANCE, "a request waited for the unresponsive node"
            assert node_votes(send_request(engine, RELEASE, b"held", limit=SHORT_TIMEOUT)) == [FAULT]
        engine.undo(KEY, b"discarded")
        eventually(lambda: len(node.received()) == 4)
        with timing_check():
            first, undo, release, discarded = node.received()
            assert (first.name, undo.name) == ("SET", "EVAL")
            assert b"held" in release.argv
            assert (discarded.name, discarded.argv[4]) == ("EVAL", b"discarded")
        engine.close()


@pytest.mark.timing
def test_an_unresponsive_node_does_not_delay_requests_to_the_others(engine_of) -> None:
    with ExitStack() as stack:
        silent = stack.enter_context(ScriptedNode([ignore_rest()], answer=by_command()))
        others = [
            stack.enter_context(ScriptedNode(answer=by_command(SET=OK, DELIFEQ=b":1\r\n"))) for _ in range(2)
        ]
        engine = engine_of(silent.url, *(node.url for node in others))
        assert attempt(engine, quorum=3, limit=SHORT_TIMEOUT).verdict == UNDECIDED
        started = time.monotonic()
        with timing_check():
            for _ in range(10):
                votes = attempt(engine, token=None, quorum=2, limit=5.0)
                assert votes.verdict == GRANTED
                assert causes(votes)[0] == SKIPPED_MESSAGE
                assert send_request(engine, RELEASE, votes.token, quorum=2, limit=5.0).verdict == GRANTED
            assert time.monotonic() - started < TOLERANCE
        engine.close()


@pytest.mark.timing
def test_a_node_becomes_unresponsive_even_if_no_request_waits_for_its_reply(engine_of) -> None:
    """Two nodes complete the quorum, so the caller has returned by the time the third node times out."""
    with ExitStack() as stack:
        silent = stack.enter_context(
            ScriptedNode([expect("EXISTS"), send(b":1\r\n"), ignore_rest()], answer=by_command())
        )
        others = [stack.enter_context(ScriptedNode(answer=by_command(SET=OK))) for _ in range(2)]
        engine = engine_of(silent.url, *(node.url for node in others))
        send_request(engine, EXISTS, quorum=3)
        with timing_check():
            assert attempt(engine, quorum=2, limit=SHORT_TIMEOUT).verdict == GRANTED
        eventually(
            lambda: causes(attempt(engine, token=None, quorum=3, limit=SHORT_TIMEOUT))[0] == SKIPPED_MESSAGE
        )
        with timing_check():
            assert received_commands(silent).count("SET") <= 2
        engine.close()


# ---- recovery ----


@pytest.mark.timing
@pytest.mark.parametrize(
    "late",
    [
        OK + b":1\r\n",
        NIL + b":0\r\n",
        error("LOADING server is loading") * 2,
        push("invalidate", None) + OK + b":1\r\n",
        OK,
    ],
    ids=["yes", "no", "error", "push", "one of two"],
)
def test_any_late_reply_makes_an_unresponsive_node_available_again(engine_of, late: bytes) -> None:
    proceed, sent = threading.Event(), threading.Event()
    script = [
        expect("SET"),
        expect("EVAL"),
        wait(proceed),
        send(late),
        tell(sent),
        serve(responder_after(late)),
    ]
    with ScriptedNode(script, answer=by_command()) as node:  # a failed undo is retried on another connection
        engine = engine_of(node.url)
        make_unresponsive(engine)
        with timing_check():
            assert causes(attempt(engine, token=b"early")) == [SKIPPED_MESSAGE]
        proceed.set()
        assert sent.wait(5)
        eventually(lambda: try_acquire(engine), 1)
        with timing_check():
            assert received_commands(node)[2] == "SET"
            assert node.received()[2].argv[2] == b"next"
        engine.close()


def responder_after(late: bytes) -> Answer:
    """Return a handler that first sends the undo's reply, if ``late`` did not include it."""
    outstanding = [b":1\r\n"] if late == OK else []

    def answer(argv: Argv) -> bytes:
        return (outstanding.pop() if outstanding else b"") + (OK if argv[0] == b"SET" else b":0\r\n")

    return answer


@pytest.mark.timing
def test_push_message_does_not_make_an_unresponsive_node_available(engine_of) -> None:
    proceed, sent = threading.Event(), threading.Event()
    script = [
        expect("SET"),
        expect("EVAL"),
        wait(proceed),
        send(push("invalidate", None)),
        tell(sent),
        ignore_rest(),
    ]
    with ScriptedNode(script, answer=by_command()) as node:
        engine = engine_of(node.url)
        make_unresponsive(engine)
        proceed.set()
        assert sent.wait(5)
        with timing_check():
            for _ in range(20):
                assert causes(attempt(engine, token=None)) == [SKIPPED_MESSAGE]
                time.sleep(0.001)
            assert received_commands(node) == ["SET", "EVAL"]
        engine.close()


@pytest.mark.timing
def test_an_unresponsive_connection_is_replaced_and_the_node_is_probed_with_ping(engine_of, clock) -> None:
    """The new connection carries no other command until its PING is answered."""
    proceed = threading.Event()
    second = [expect(["PING"]), wait(proceed), send(PONG), serve(by_command(SET=OK, EVAL=b":0\r\n"))]
    with ScriptedNode([ignore_rest(), hang_up()], second) as node:
        engine = engine_of(node.url)
        make_unresponsive(engine)
        clock(1.5)
        eventually(lambda: received_commands(node, 1) == ["PING"])
        with timing_check():
            for _ in range(5):
                votes = attempt(engine, token=None, limit=SHORT_TIMEOUT)
                assert node_votes(votes) == [FAULT]
            assert received_commands(node, 1) == ["PING"]
        proceed.set()
        eventually(lambda: try_acquire(engine))
        with timing_check():
            assert received_commands(node, 1)[:2] in (["PING", "EVAL"], ["PING", "SET"])
        engine.close()


@pytest.mark.timing
def test_a_node_that_rejects_ping_becomes_available_again(engine_of, clock) -> None:
    """A proxy may answer PING with an error, or hang up."""
    answers: list[bytes | Step] = [error("ERR unknown command 'PING'"), hang_up()]
    for answer in with_new_engines(answers):
        with ScriptedNode(
            [ignore_rest(), hang_up()], answer=by_command(SET=OK, PING=answer, EVAL=b":0\r\n")
        ) as node:
            engine = engine_of(node.url)
            make_unresponsive(engine)
            clock(1.5)
            eventually(partial(try_acquire, engine))
            with timing_check():
                assert len(node.received("PING")) == 1
            engine.close()


@pytest.mark.timing
def test_reconnecting_to_a_node_with_a_password_sends_auth_first(engine_of, clock) -> None:
    first = [expect("AUTH"), send(OK), ignore_rest(), hang_up()]
    with ScriptedNode(first, answer=by_command(AUTH=OK, SET=OK, EVAL=b":0\r\n")) as node:
        engine = engine_of(node.url.replace("//", "//:secret@"))
        make_unresponsive(engine, limit=0.3)  # long enough for the handshake
        clock(1.5 * SLACK)
        eventually(lambda: try_acquire(engine))
        assert received_commands(node, 1)[0] == "AUTH"
        engine.close()


@pytest.mark.timing
def test_unused_engine_stops_probing_an_unresponsive_node(engine_of, clock) -> None:
    with ScriptedNode([ignore_rest(), hang_up()], answer=lambda argv: None) as node:
        engine = engine_of(node.url)
        make_unresponsive(engine)
        for _ in range(20):
            clock(100)
            time.sleep(0.005)
        with timing_check():
            assert len(node.peers) < 6
        engine.close()


# ---- retired connections ----


@pytest.mark.timing
def test_replaced_connection_is_drained(engine_of, clock) -> None:
    """The client shuts down its sending side and reads late replies, so that the server gets no reset."""
    done = threading.Event()
    late = [send(OK), sleep(0.01), send(b":1\r\n"), sleep(0.01), send(push("bye")), tell(done), hang_up()]
    first = [expect("SET"), expect("EVAL"), expect_end(), *late]
    with ScriptedNode(first, answer=by_command(PING=PONG, SET=OK, EVAL=b":0\r\n")) as node:
        engine = engine_of(node.url)
        make_unresponsive(engine)
        clock(1.5)
        assert done.wait(5)
        eventually(lambda: try_acquire(engine))


@pytest.mark.timing
@pytest.mark.every_case
def test_undos_of_a_retired_connection_are_resent_immediately_and_after_it_closes(engine_of, clock) -> None:
    """The first resend covers a lost connection. The second is needed because a paused server may execute the
    first undos before the writes that they undo.
    """
    half_closed, proceed = threading.Event(), threading.Event()
    first = [expect("SET"), expect("EVAL"), expect_end(), tell(half_closed), wait(proceed), hang_up()]
    with ScriptedNode(first, answer=by_command(PING=PONG, SET=OK, EVAL=b":0\r\n")) as node:
        engine = engine_of(node.url)
        make_unresponsive(engine)
        clock(1.5)
        assert half_closed.wait(5)
        eventually(lambda: try_acquire(engine))
        with timing_check():
            assert engine.pending(TOKEN)
            assert received_commands(node, 1).count("EVAL") == 1
        proceed.set()
        undo = eventually(
            lambda: [command for command in node.received("EVAL") if command.connection == 1][1:]
        )
        assert undo[0].argv[2:] == (b"1", KEY, TOKEN)


@pytest.mark.timing
def test_undo_on_a_retired_connection_stops_being_pending_when_the_key_expires(engine_of, clock) -> None:
    half_closed = threading.Event()
    first = [
        expect("SET"),
        expect("EVAL"),
        expect_end(),
        tell(half_closed),
        *[sleep(0.01), send(b":1\r\n", may_fail=True)] * 30,
    ]
    with ScriptedNode(first, answer=by_command(PING=PONG, SET=OK, EVAL=b":0\r\n")) as node:
        engine = engine_of(node.url)
        make_unresponsive(engine)
        clock(1.5)
        assert half_closed.wait(5)
        eventually(lambda: try_acquire(engine))
        clock(11)  # the key of the attempt has expired
        eventually(lambda: not engine.pending(TOKEN))


@pytest.mark.timing
def test_close_lets_the_server_execute_commands_in_flight(engine_of) -> None:
    """An attempt and its undo are in flight when the engine is closed. The server gets both, and no reset."""
    closed = threading.Event()
    script = [
        wait(closed),
        expect("SET"),
        expect("EVAL"),
        expect_end(),
        send(OK),
        sleep(0.01),
        send(b":1\r\n"),
    ]
    with ScriptedNode([*script, hang_up()], answer=by_command(PING=PONG)) as node:
        engine = engine_of(node.url)
        make_unresponsive(engine)
        engine.close()
        closed.set()


# ---- limits on unanswered commands ----


@pytest.mark.timing
def test_unanswered_bytes_per_connection_are_bounded(engine_of) -> None:
    """Of over 1 MB of undos for a silent node, less than 600 kB are sent."""
    with ScriptedNode([ignore_rest()], answer=lambda argv: None) as node:
        engine = engine_of(node.url)
        make_unresponsive(engine)
        for number in range(400):
            engine.undo(KEY, b"%d" % number * 1000)
        eventually(lambda: is_stable(lambda: len(node.received())))
        assert sum(len(word) for command in node.received() for word in command.argv) < 600_000
        engine.close()


def is_stable(value: Callable[[], int]) -> bool:
    before = value()
    time.sleep(0.05)
    return value() == before


@pytest.mark.timing
def test_a_release_beyond_the_limit_of_unanswered_commands_reports_an_error(engine_of) -> None:
    with ScriptedNode([ignore_rest()], answer=lambda argv: None) as node:
        engine = engine_of(node.url)
        make_unresponsive(engine)
        found = [
            causes(send_request(engine, RELEASE, b"t" * 60_000, key=b"k", limit=0.001))[0] for _ in range(8)
        ]
        with timing_check():
            assert found[-1] in ("too many unanswered commands", "queued behind an unanswered write")
        engine.close()
