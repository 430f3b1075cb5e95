"""Writes for a token are executed in their order, and an attempt that was not granted is undone."""

from __future__ import annotations

import random
import signal
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack

import pytest

from redbolt._redis.engine import Engine
from redbolt._redis.engine.contract import PROBE_TOKEN
from redbolt._redis.protocol.commands import EXTEND, RELEASE
from redbolt._redis.protocol.quorum import FAULT, GRANTED, REFUSED, UNDECIDED, YES
from tests.redis.engine.loop_connections.helpers import is_delete
from tests.support.clients import SLACK, eventually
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
)
from tests.support.resp import NIL, OK, PONG, error
from tests.support.scripted_node import Peer, Received, ScriptedNode
from tests.support.steps import Argv, Step, expect, expect_end, hang_up, send, serve, tell, wait
from tests.support.timing_checks import timing_check

QUEUED_MESSAGE = "queued behind"
TOLERANCE = 0.15 * SLACK


def try_acquire(engine: Engine, key: bytes) -> bool:
    return node_votes(attempt(engine, key)) == [YES]


def deletes(node: ScriptedNode, token: bytes = TOKEN) -> list[Received]:
    return [command for command in node.received() if is_delete(command.argv, token=token)]


# ---- order ----


@pytest.mark.timing
@pytest.mark.parametrize("command", [RELEASE, EXTEND], ids=lambda command: command.name)
def test_write_is_queued_behind_another_threads_unanswered_write_of_the_token(engine_of, command) -> None:
    """The queued write returns a fault immediately, because only the first thread reads that connection."""
    arrived, proceed = threading.Event(), threading.Event()
    first = [expect("SET"), tell(arrived), wait(proceed), send(OK), serve(by_command(EVAL=b":1\r\n"))]
    with ScriptedNode(first, answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        holder = InBackground(lambda: attempt(engine))
        assert arrived.wait(5)
        args = (TOKEN,) if command is RELEASE else (TOKEN, b"5000")
        started = time.monotonic()
        votes = send_request(engine, command, *args)
        with timing_check():
            assert time.monotonic() - started < TOLERANCE
        assert node_votes(votes) == [FAULT]
        assert causes(votes)[0].startswith(QUEUED_MESSAGE)
        assert node_votes(attempt(engine, token=b"another")) == [YES]  # another token does not wait
        assert engine.pending(TOKEN)
        proceed.set()
        assert node_votes(holder.result()) == [YES]
        eventually(lambda: len(node.received()) == 3)
        of_token = [
            (received.name, received.connection) for received in node.received() if TOKEN in received.argv
        ]
        assert of_token == [("SET", 0), ("EVAL", 0)]
        assert [received.connection for received in node.received() if b"another" in received.argv] == [1]
        engine.close()


@pytest.mark.timing
@pytest.mark.parametrize("last", [0, 1])
@pytest.mark.every_case
def test_write_uses_the_connection_that_has_an_unanswered_write_of_its_token(engine_of, last: int) -> None:
    """Of two idle connections, the write picks the one with the unanswered write, and waits for a reply."""
    gates = [threading.Event(), threading.Event()]
    opened = [threading.Event(), threading.Event()]

    def second(argv: Argv) -> Step | bytes:
        if argv[2] == b"busy":
            opened[1].set()
            return wait(gates[1])
        return b":0\r\n"

    first = [
        expect("SET"),
        send(OK),
        expect("SET"),
        tell(opened[0]),
        expect("EVAL"),
        expect("EVAL"),  # the node withholds its replies until this release arrives
        send(OK, b":1\r\n", b":0\r\n"),
        expect_end(),
    ]
    with ScriptedNode(first, answer=serve_set(second)) as node:
        engine = engine_of(node.url)
        attempt(engine, token=b"warm up")
        attempts = [InBackground(lambda: attempt(engine, limit=0.15))]
        assert opened[0].wait(5)
        attempts.append(InBackground(lambda: attempt(engine, key=b"other", token=b"busy", limit=2.0)))
        with timing_check():
            assert opened[1].wait(5)
        if last == 0:  # the connection with the unanswered write is returned last, and reused first
            gates[1].set()
            attempts[1].result()
            assert attempts[0].result().verdict == UNDECIDED
        else:
            assert attempts[0].result().verdict == UNDECIDED
            gates[1].set()
            attempts[1].result()
        votes = send_request(engine, RELEASE, TOKEN)
        assert votes.deleted == 0
        with timing_check():
            assert node_votes(votes) == [YES]
            assert len(node.peers) == 2  # the silent connection has not been replaced yet
        of_token = [one for one in node.received() if TOKEN in one.argv]
        assert [one.connection for one in of_token] == [0, 0, 0]
        assert [one.name for one in of_token] == ["SET", "EVAL", "EVAL"]
        engine.close()


def serve_set(answer: Callable[[Argv], Step | bytes]) -> Callable[[Argv], Step | bytes]:
    """Return a handler that answers SET with ``answer(argv)``. A `Step` result is run, then OK is sent."""

    def respond(argv: Argv) -> Step | bytes:
        if argv[0] != b"SET":
            return b":0\r\n"
        result = answer(argv)
        if isinstance(result, bytes):
            return result

        def run(peer: Peer) -> None:
            result.run(peer)
            peer.send(OK)

        return Step(result.text, run)

    return respond


@pytest.mark.timing
def test_write_order_is_kept_with_many_threads_and_tokens(engine_of) -> None:
    """A delete is sent on the connection of its SET while the SET is unanswered."""
    stalled: dict[bytes, int] = {}  # unanswered SETs, and their connections
    violations: list[str] = []
    names: dict[bytes, list[str]] = {}
    rng = random.Random(5)

    def answer(argv: Argv) -> Step:
        name = argv[0].decode()
        if name == "PING":
            return send(PONG)
        token = argv[4] if name == "EVAL" else argv[2]

        def run(peer: Peer) -> None:
            names.setdefault(token, []).append(name)
            if name == "SET":
                stalled[token] = peer.number
                time.sleep(0.006 if rng.random() < 0.3 else 0.0)
                del stalled[token]
            elif stalled.get(token, peer.number) != peer.number:
                violations.append(
                    f"{name} of {token!r} came on {peer.number}, its SET is open on {stalled[token]}"
                )
            peer.send(OK if name == "SET" else b":1\r\n")

        return Step("answer", run)

    with ScriptedNode(answer=answer) as node:
        engine = engine_of(node.url)
        tokens: list[bytes] = []

        def work(number: int) -> None:
            for count in range(40):
                token = b"%d-%d" % (number, count)
                attempt(engine, key=token, token=token, limit=0.003)
                tokens.append(token)
                send_request(engine, RELEASE, token, key=token, limit=1.0)
                for other in tokens[-5:]:
                    engine.undo(other, other)

        threads = [InBackground(lambda number=number: work(number)) for number in range(4)]  # type: ignore[misc]
        for thread in threads:
            thread.result()
        eventually(lambda: not any(map(engine.pending, tokens)))
        assert not violations
        assert all("SET" not in commands[1:] for commands in names.values())
        with timing_check():
            assert len(names.keys() - {PROBE_TOKEN}) == 160
        engine.close()


# ---- undo ----


def test_failed_attempt_is_undone_on_nodes_that_may_have_executed_it(engine_of) -> None:
    """The undo is sent on the connection of the attempt. Nodes that refused get none."""
    replies = [OK, error("OOM no room"), NIL, NIL, NIL]
    with ExitStack() as stack:
        nodes = [stack.enter_context(ScriptedNode(answer=by_command(SET=reply))) for reply in replies]
        engine = engine_of(*(node.url for node in nodes))
        for _ in range(3):
            assert attempt(engine, quorum=4).verdict in (REFUSED, UNDECIDED)
        eventually(lambda: [len(deletes(node)) for node in nodes[:2]] == [3, 3])
        for node in nodes[:2]:
            assert [command.name for command in node.received()] == ["SET", "EVAL"] * 3
            assert len(node.peers) == 1
        votes = attempt(engine, quorum=5)  # the first refusal decides, so other replies may be missing
        for node, vote in zip(nodes[2:], node_votes(votes)[2:], strict=True):
            if vote != 0:
                assert [command.name for command in node.received()].count("EVAL") <= 3


def test_granted_attempt_is_not_undone(engine_of) -> None:
    """Not even the nodes that replied late or with an error get an undo."""
    with ExitStack() as stack:
        replies = [OK, OK, error("OOM no room"), NIL, None]
        nodes = [stack.enter_context(ScriptedNode(answer=by_command(SET=reply))) for reply in replies]
        engine = engine_of(*(node.url for node in nodes))
        assert attempt(engine, quorum=2).verdict == GRANTED
        attempt(engine, key=b"other", token=b"other", quorum=2)
        assert not any(deletes(node) for node in nodes)


@pytest.mark.timing
@pytest.mark.every_case
def test_undo_follows_an_unanswered_attempt_on_the_same_connection(engine_of) -> None:
    with ScriptedNode(
        [expect("SET"), expect(is_delete), send(OK + b":1\r\n"), serve(by_command(SET=OK))]
    ) as node:
        engine = engine_of(node.url)
        votes = attempt(engine, limit=0.02)
        assert votes.verdict == UNDECIDED
        with timing_check():
            assert causes(votes) == [f"no answer within {round(20 * SLACK)} ms"]
        eventually(lambda: deletes(node))
        eventually(lambda: node_votes(attempt(engine, token=b"next")) == [YES])
        engine.close()


@pytest.mark.timing
def test_undo_uses_the_attempts_connection_even_if_others_are_idle(engine_of) -> None:
    barrier = threading.Barrier(3)

    def reply_after_barrier(argv: Argv) -> bytes | None:
        if argv[2] == TOKEN:
            return None
        barrier.wait(5)
        return OK

    with ScriptedNode(answer=by_command(SET=reply_after_barrier, EVAL=OK + b":1\r\n")) as node:
        engine = engine_of(node.url)
        for thread in [InBackground(lambda: attempt(engine, token=None)) for _ in range(3)]:
            thread.result()
        attempt(engine, limit=0.02)
        eventually(lambda: deletes(node))
        connections = [command.connection for command in node.received() if TOKEN in command.argv]
        assert connections[0] == connections[1]
        with timing_check():
            assert len(connections) == 2


@pytest.mark.timing
def test_interrupted_attempt_is_undone(engine_of) -> None:
    class Interrupt(BaseException):
        pass

    def interrupt(*_: object) -> None:
        raise Interrupt

    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        with ScriptedNode([expect("SET"), serve(by_command())], answer=by_command(SET=OK)) as node:
            engine = engine_of(node.url)

            def attempt_with_alarm() -> None:
                signal.setitimer(signal.ITIMER_REAL, 0.02)
                attempt(engine, limit=1.0)

            started = time.monotonic()
            with pytest.raises(Interrupt):
                attempt_with_alarm()
            with timing_check():
                assert time.monotonic() - started < 0.02 + 0.1 * SLACK
            eventually(lambda: deletes(node), TOLERANCE)
            engine.close()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


# ---- pending undos ----


@pytest.mark.parametrize("replied", [b"", b"+", b"+OK\r"], ids=repr)
def test_an_unanswered_write_is_undone_first_on_the_next_connection(engine_of, replied: bytes) -> None:
    first_connection = [expect("SET"), send(replied), hang_up()]
    with ScriptedNode(
        first_connection, [expect(is_delete), send(b":1\r\n"), serve(by_command(SET=OK))]
    ) as node:
        engine = engine_of(node.url)
        assert node_votes(attempt(engine)) == [FAULT]
        assert node_votes(eventually(lambda: votes_if_granted(engine))) == [YES]
        assert [command.name for command in node.received()] == ["SET", "EVAL", "SET"]
        engine.close()


def votes_if_granted(engine: Engine):
    votes = attempt(engine, token=b"next")
    return votes if votes.verdict == GRANTED else None


@pytest.mark.parametrize(("elapsed", "is_pending"), [(5, True), (11, False)])
def test_an_undo_is_pending_until_the_key_expires(engine_of, clock, elapsed: float, is_pending: bool) -> None:
    with ScriptedNode(answer=by_command(SET=OK)) as node, FaultProxy(node) as proxy:
        engine = engine_of(proxy.url)
        attempt_while_refusing(engine, proxy, node)
        assert engine.pending(TOKEN)
        clock(elapsed)
        eventually(lambda: engine.pending(TOKEN) is is_pending)
        proxy.clear_faults()
        assert node_votes(eventually(lambda: votes_if_granted(engine))) == [YES]
        assert [command.name for command in node.received()] == (
            ["SET", "EVAL", "SET"] if is_pending else ["SET", "SET"]
        )


def attempt_while_refusing(engine: Engine, proxy: FaultProxy, node: ScriptedNode) -> None:
    """Reset the connection during an attempt, and make the proxy refuse new connections."""
    proxy.hold("down")
    lost = InBackground(lambda: attempt(engine))
    eventually(node.received, what="the node has received the attempt")
    proxy.refuse()
    proxy.reset_connections()
    assert node_votes(lost.result()) == [FAULT]


def test_a_pending_release_is_still_sent_after_the_engine_is_closed(engine_of) -> None:
    with ScriptedNode(answer=by_command(SET=OK)) as node, FaultProxy(node) as proxy:
        engine = engine_of(proxy.url)
        proxy.refuse()
        assert node_votes(send_request(engine, RELEASE, TOKEN)) == [FAULT]
        engine.close()
        proxy.accept()
        eventually(lambda: deletes(node), what="the node has received the release")


@pytest.mark.parametrize(("elapsed", "is_pending"), [(50, True), (61, False)])
def test_an_undelivered_release_stays_pending_for_a_minute(
    engine_of, clock, elapsed: float, is_pending: bool
) -> None:
    with ScriptedNode(answer=by_command(SET=OK)) as node, FaultProxy(node) as proxy:
        engine = engine_of(proxy.url)
        proxy.refuse()
        assert node_votes(send_request(engine, RELEASE, TOKEN)) == [FAULT]
        clock(elapsed)
        proxy.accept()
        assert node_votes(eventually(lambda: votes_if_granted(engine))) == [YES]
        assert [command.name for command in node.received()] == (["EVAL", "SET"] if is_pending else ["SET"])


def test_a_background_undo_connects_to_nodes_that_have_no_connection(engine_of) -> None:
    with ScriptedNode(answer=by_command()) as node:
        engine = engine_of(node.url)
        engine.undo(KEY, TOKEN)
        eventually(lambda: deletes(node), 2)
        eventually(lambda: not engine.pending(TOKEN))
