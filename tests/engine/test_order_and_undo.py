"""Writes for a token are executed in their order, and an attempt that was not granted is undone."""

from __future__ import annotations

import random
import signal
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack

import pytest

from redbolt._engine import Engine
from redbolt._engine.contract import PROBE_TOKEN
from redbolt._redis.commands import EXTEND, RELEASE
from redbolt._redis.quorum import FAULT, GRANTED, REFUSED, UNDECIDED, YES
from tests.engine.loop_connections.helpers import is_delete
from tests.support.clients import SLACK, eventually
from tests.support.proxy import FaultProxy
from tests.support.requests import KEY, TOKEN, InBackground, ask, attempt, by_name, causes, said
from tests.support.resp import NIL, OK, PONG, error
from tests.support.scripted import Peer, Received, ScriptedNode
from tests.support.steps import Argv, Step, expect, expect_end, hang_up, send, serve, tell, wait
from tests.support.time_checks import check_of_time

BEHIND = "queued behind"
E = 0.15 * SLACK


def granted(engine: Engine, key: bytes) -> bool:
    return said(attempt(engine, key)) == [YES]


def deletes(node: ScriptedNode, token: bytes = TOKEN) -> list[Received]:
    return [one for one in node.received() if is_delete(one.argv, token=token)]


# ---- order ----


@pytest.mark.timing
@pytest.mark.parametrize("command", [RELEASE, EXTEND], ids=lambda command: command.name)
def test_a_later_write_follows_an_unanswered_one_of_another_thread(engine_of, command) -> None:
    """The thread that sends it does not wait: the other thread reads the reply."""
    arrived, go = threading.Event(), threading.Event()
    first = [expect("SET"), tell(arrived), wait(go), send(OK), serve(by_name(EVAL=b":1\r\n"))]
    with ScriptedNode(first, answer=by_name(SET=OK)) as node:
        engine = engine_of(node.url)
        holder = InBackground(lambda: attempt(engine))
        assert arrived.wait(5)
        args = (TOKEN,) if command is RELEASE else (TOKEN, b"5000")
        started = time.monotonic()
        votes = ask(engine, command, *args)
        with check_of_time():
            assert time.monotonic() - started < E
        assert said(votes) == [FAULT]
        assert causes(votes)[0].startswith(BEHIND)
        assert said(attempt(engine, token=b"another")) == [YES]  # another token does not wait
        assert engine.pending(TOKEN)
        go.set()
        assert said(holder.result()) == [YES]
        eventually(lambda: len(node.received()) == 3)
        of_token = [(one.name, one.connection) for one in node.received() if TOKEN in one.argv]
        assert of_token == [("SET", 0), ("EVAL", 0)]
        assert [one.connection for one in node.received() if b"another" in one.argv] == [1]
        engine.close()


@pytest.mark.timing
@pytest.mark.parametrize("last", [0, 1])
@pytest.mark.every_case
def test_a_later_write_finds_the_connection_of_an_unanswered_one(engine_of, last: int) -> None:
    """With two idle connections, the write uses that of the unanswered write, and waits for a reply."""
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
        expect("EVAL"),  # the node replies only after this
        send(OK, b":1\r\n", b":0\r\n"),
        expect_end(),
    ]
    with ScriptedNode(first, answer=serve_set(second)) as node:
        engine = engine_of(node.url)
        attempt(engine, token=b"warm up")
        tries = [InBackground(lambda: attempt(engine, limit=0.15))]
        assert opened[0].wait(5)
        tries.append(InBackground(lambda: attempt(engine, key=b"other", token=b"busy", limit=2.0)))
        with check_of_time():
            assert opened[1].wait(5)
        if last == 0:  # the connection with the unanswered write is returned last, and reused first
            gates[1].set()
            tries[1].result()
            assert tries[0].result().verdict == UNDECIDED
        else:
            assert tries[0].result().verdict == UNDECIDED
            gates[1].set()
            tries[1].result()
        votes = ask(engine, RELEASE, TOKEN)
        assert votes.deleted == 0
        with check_of_time():
            assert said(votes) == [YES]
            assert len(node.peers) == 2  # the silent connection has not been replaced yet
        of_token = [one for one in node.received() if TOKEN in one.argv]
        assert [one.connection for one in of_token] == [0, 0, 0]
        assert [one.name for one in of_token] == ["SET", "EVAL", "EVAL"]
        engine.close()


def serve_set(answer: Callable[[Argv], Step | bytes]) -> Callable[[Argv], Step | bytes]:
    """Answer SET with ``answer``; if that is a step, send OK after it."""

    def both(argv: Argv) -> Step | bytes:
        if argv[0] != b"SET":
            return b":0\r\n"
        found = answer(argv)
        if isinstance(found, bytes):
            return found

        def run(peer: Peer) -> None:
            found.run(peer)
            peer.send(OK)

        return Step(found.text, run)

    return both


@pytest.mark.timing
def test_order_holds_for_many_threads_and_tokens(engine_of) -> None:
    """A delete is sent on the connection of its SET while the SET is unanswered."""
    stalled: dict[bytes, int] = {}  # unanswered SETs, and their connections
    broken: list[str] = []
    names: dict[bytes, list[str]] = {}
    chance = random.Random(5)

    def answer(argv: Argv) -> Step:
        name = argv[0].decode()
        if name == "PING":
            return send(PONG)
        token = argv[4] if name == "EVAL" else argv[2]

        def run(peer: Peer) -> None:
            names.setdefault(token, []).append(name)
            if name == "SET":
                stalled[token] = peer.number
                time.sleep(0.006 if chance.random() < 0.3 else 0.0)
                del stalled[token]
            elif stalled.get(token, peer.number) != peer.number:
                broken.append(
                    f"{name} of {token!r} came on {peer.number}, its SET is open on {stalled[token]}"
                )
            peer.send(OK if name == "SET" else b":1\r\n")

        return Step("answer", run)

    with ScriptedNode(answer=answer) as node:
        engine = engine_of(node.url)
        tried: list[bytes] = []

        def work(number: int) -> None:
            for count in range(40):
                token = b"%d-%d" % (number, count)
                attempt(engine, key=token, token=token, limit=0.003)
                tried.append(token)
                ask(engine, RELEASE, token, key=token, limit=1.0)
                for other in tried[-5:]:
                    engine.undo(other, other)

        threads = [InBackground(lambda number=number: work(number)) for number in range(4)]  # type: ignore[misc]
        for thread in threads:
            thread.result()
        eventually(lambda: not any(map(engine.pending, tried)))
        assert not broken
        assert all("SET" not in of_one[1:] for of_one in names.values())
        with check_of_time():
            assert len(names.keys() - {PROBE_TOKEN}) == 160
        engine.close()


# ---- undo ----


def test_a_try_that_is_not_granted_is_undone_where_it_may_have_been_done(engine_of) -> None:
    """The undo is sent on the connection of the attempt. Nodes that refused get none."""
    replies = [OK, error("OOM no room"), NIL, NIL, NIL]
    with ExitStack() as stack:
        nodes = [stack.enter_context(ScriptedNode(answer=by_name(SET=reply))) for reply in replies]
        engine = engine_of(*(node.url for node in nodes))
        for _ in range(3):
            assert attempt(engine, quorum=4).verdict in (REFUSED, UNDECIDED)
        eventually(lambda: [len(deletes(node)) for node in nodes[:2]] == [3, 3])
        for node in nodes[:2]:
            assert [one.name for one in node.received()] == ["SET", "EVAL"] * 3
            assert len(node.peers) == 1
        asked = attempt(engine, quorum=5)  # it ends with the first refusal, so other replies may be missing
        for node, vote in zip(nodes[2:], said(asked)[2:], strict=True):
            if vote != 0:
                assert [one.name for one in node.received()].count("EVAL") <= 3


def test_a_granted_try_is_not_undone(engine_of) -> None:
    """Nodes that replied too late, or with an error, get no undo either."""
    with ExitStack() as stack:
        replies = [OK, OK, error("OOM no room"), NIL, None]
        nodes = [stack.enter_context(ScriptedNode(answer=by_name(SET=reply))) for reply in replies]
        engine = engine_of(*(node.url for node in nodes))
        assert attempt(engine, quorum=2).verdict == GRANTED
        attempt(engine, key=b"other", token=b"other", quorum=2)
        assert not any(deletes(node) for node in nodes)


@pytest.mark.timing
@pytest.mark.every_case
def test_the_undo_follows_an_unanswered_try_on_its_connection(engine_of) -> None:
    with ScriptedNode(
        [expect("SET"), expect(is_delete), send(OK + b":1\r\n"), serve(by_name(SET=OK))]
    ) as node:
        engine = engine_of(node.url)
        votes = attempt(engine, limit=0.02)
        assert votes.verdict == UNDECIDED
        with check_of_time():
            assert causes(votes) == [f"no answer within {round(20 * SLACK)} ms"]
        eventually(lambda: deletes(node))
        eventually(lambda: said(attempt(engine, token=b"next")) == [YES])
        engine.close()


@pytest.mark.timing
def test_the_undo_follows_also_when_other_connections_are_idle(engine_of) -> None:
    barrier = threading.Barrier(3)

    def together(argv: Argv) -> bytes | None:
        if argv[2] == TOKEN:
            return None
        barrier.wait(5)
        return OK

    with ScriptedNode(answer=by_name(SET=together, EVAL=OK + b":1\r\n")) as node:
        engine = engine_of(node.url)
        for thread in [InBackground(lambda: attempt(engine, token=None)) for _ in range(3)]:
            thread.result()
        attempt(engine, limit=0.02)
        eventually(lambda: deletes(node))
        connections = [one.connection for one in node.received() if TOKEN in one.argv]
        assert connections[0] == connections[1]
        with check_of_time():
            assert len(connections) == 2


@pytest.mark.timing
def test_an_interrupted_try_is_undone(engine_of) -> None:
    class Interrupt(BaseException):
        pass

    def interrupt(*_: object) -> None:
        raise Interrupt

    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        with ScriptedNode([expect("SET"), serve(by_name())], answer=by_name(SET=OK)) as node:
            engine = engine_of(node.url)

            def attempt_with_alarm() -> None:
                signal.setitimer(signal.ITIMER_REAL, 0.02)
                attempt(engine, limit=1.0)

            started = time.monotonic()
            with pytest.raises(Interrupt):
                attempt_with_alarm()
            with check_of_time():
                assert time.monotonic() - started < 0.02 + 0.1 * SLACK
            eventually(lambda: deletes(node), E)
            engine.close()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


# ---- pending undos ----


@pytest.mark.parametrize("replied", [b"", b"+", b"+OK\r"], ids=repr)
def test_an_unanswered_write_is_undone_first_on_the_next_connection(engine_of, replied: bytes) -> None:
    dying = [expect("SET"), send(replied), hang_up()]
    with ScriptedNode(dying, [expect(is_delete), send(b":1\r\n"), serve(by_name(SET=OK))]) as node:
        engine = engine_of(node.url)
        assert said(attempt(engine)) == [FAULT]
        assert said(eventually(lambda: tried(engine))) == [YES]
        assert [one.name for one in node.received()] == ["SET", "EVAL", "SET"]
        engine.close()


def tried(engine: Engine):
    votes = attempt(engine, token=b"next")
    return votes if votes.verdict == GRANTED else None


@pytest.mark.parametrize(("later", "owed"), [(5, True), (11, False)])
def test_an_undo_is_pending_until_the_key_expires(engine_of, clock, later: float, owed: bool) -> None:
    with ScriptedNode(answer=by_name(SET=OK)) as node, FaultProxy(node) as proxy:
        engine = engine_of(proxy.url)
        attempt_while_refusing(engine, proxy, node)
        assert engine.pending(TOKEN)
        clock(later)
        eventually(lambda: engine.pending(TOKEN) is owed)
        proxy.heal()
        assert said(eventually(lambda: tried(engine))) == [YES]
        assert [one.name for one in node.received()] == (["SET", "EVAL", "SET"] if owed else ["SET", "SET"])


def attempt_while_refusing(engine: Engine, proxy: FaultProxy, node: ScriptedNode) -> None:
    """Lose the connection during an attempt, while the proxy refuses another one."""
    proxy.hold("down")
    lost = InBackground(lambda: attempt(engine))
    eventually(node.received, what="it has come through")
    proxy.refuse()
    proxy.reset_connections()
    assert said(lost.result()) == [FAULT]


def test_a_pending_release_is_still_sent_after_the_engine_is_closed(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK)) as node, FaultProxy(node) as proxy:
        engine = engine_of(proxy.url)
        proxy.refuse()
        assert said(ask(engine, RELEASE, TOKEN)) == [FAULT]
        engine.close()
        proxy.accept()
        eventually(lambda: deletes(node), what="the node got it")


@pytest.mark.parametrize(("later", "owed"), [(50, True), (61, False)])
def test_an_undelivered_release_stays_pending_for_a_minute(
    engine_of, clock, later: float, owed: bool
) -> None:
    with ScriptedNode(answer=by_name(SET=OK)) as node, FaultProxy(node) as proxy:
        engine = engine_of(proxy.url)
        proxy.refuse()
        assert said(ask(engine, RELEASE, TOKEN)) == [FAULT]
        clock(later)
        proxy.accept()
        assert said(eventually(lambda: tried(engine))) == [YES]
        assert [one.name for one in node.received()] == (["EVAL", "SET"] if owed else ["SET"])


def test_a_background_undo_connects_to_nodes_that_have_no_connection(engine_of) -> None:
    with ScriptedNode(answer=by_name()) as node:
        engine = engine_of(node.url)
        engine.undo(KEY, TOKEN)
        eventually(lambda: deletes(node), 2)
        eventually(lambda: not engine.pending(TOKEN))
