"""A request goes to all nodes before a reply is read, ends when decided, and counts only its own replies."""

from __future__ import annotations

import os
import socket
import threading
import time
import warnings
from collections.abc import Callable
from contextlib import ExitStack

import pytest

from redbolt._redis.engine import Engine, Votes
from redbolt._redis.protocol.commands import ACQUIRE, EXISTS, EXTEND, RELEASE, Command
from redbolt._redis.protocol.quorum import FAULT, GRANTED, NO, OPEN, REFUSED, UNDECIDED, YES
from tests.support.clients import SLACK, eventually, thread_count
from tests.support.processes import needs_full_backlog
from tests.support.requests import (
    TOKEN,
    InBackground,
    attempt,
    by_command,
    causes,
    node_votes,
    send_request,
    with_new_engines,
)
from tests.support.resp import NIL, OK
from tests.support.scripted_node import ScriptedNode, full_backlog
from tests.support.steps import Argv, expect, send, serve, split, tell, wait
from tests.support.timing_checks import timing_check

TOLERANCE = 0.15 * SLACK
SILENT = b""  # no reply


def scripted_engine(
    stack: ExitStack, engine_of: Callable[..., Engine], *nodes: object
) -> tuple[list[ScriptedNode], Engine]:
    """An engine for scripted nodes. Each of ``nodes`` is the reply to every SET, or a whole script."""
    servers = [
        stack.enter_context(
            ScriptedNode(one)
            if isinstance(one, list)
            else ScriptedNode(answer=by_command(SET=one or None, EVAL=None))  # type: ignore[arg-type]
        )
        for one in nodes
    ]
    return servers, engine_of(*(node.url for node in servers))


# ---- when a request ends ----


def test_all_nodes_are_written_to_before_any_is_read(engine_of) -> None:
    for late in with_new_engines(range(3)):
        written = [threading.Event() for _ in range(3)]
        others = [[wait(written[j]) for j in range(3) if j != i] for i in range(3)]
        scripts = [
            [
                expect("SET"),
                tell(written[i]),
                *(others[i] if i == late else []),
                send(OK),
                serve(by_command()),
            ]
            for i in range(3)
        ]
        with ExitStack() as stack:
            _, engine = scripted_engine(stack, engine_of, *scripts)
            votes = attempt(engine, quorum=3)
            assert (votes.verdict, votes.yes) == (GRANTED, 3)
            engine.close()


@pytest.mark.parametrize(
    ("replies", "verdict"),
    [
        ([OK, OK, OK, SILENT, SILENT], GRANTED),
        ([SILENT, OK, SILENT, OK, OK], GRANTED),
        ([NIL, NIL, NIL, SILENT, SILENT], REFUSED),
        ([SILENT, NIL, OK, NIL, NIL], REFUSED),
        ([b"-OOM\r\n", b"-OOM\r\n", b"-OOM\r\n", SILENT, SILENT], UNDECIDED),
        ([b"-OOM\r\n", b"-OOM\r\n", b"-OOM\r\n", OK, SILENT], UNDECIDED),
        ([b"-OOM\r\n", b"-OOM\r\n", NIL, NIL, SILENT], None),
        ([b"-OOM\r\n", b"-OOM\r\n", OK, OK, SILENT], None),
        ([OK, OK, NIL, NIL, b"-OOM\r\n"], UNDECIDED),
    ],
)
def test_request_ends_as_soon_as_its_verdict_is_certain(
    engine_of, replies: list[bytes], verdict: int | None
) -> None:
    """A request waits for silent nodes only while their votes can still decide it."""
    limit = 5.0 if verdict is not None else 0.05
    with ExitStack() as stack:
        _, engine = scripted_engine(stack, engine_of, *replies)
        started = time.monotonic()
        votes = attempt(engine, limit=limit)
        took = time.monotonic() - started
        assert votes.verdict == (UNDECIDED if verdict is None else verdict)
        assert took < 4.0 * SLACK
        if verdict is None:
            assert took >= 0.05 * SLACK
            assert "no answer within" in causes(votes)[4]
        assert votes.yes == node_votes(votes).count(YES)
        assert votes.no == node_votes(votes).count(NO)
        assert votes.started_ns < votes.ended_ns
        silent = {vote for vote, reply in zip(node_votes(votes), replies, strict=True) if reply == SILENT}
        assert silent <= ({OPEN} if verdict is not None else {FAULT})


# ---- a request counts only its own replies ----

LATE_REPLIES: dict[str, tuple[Command, bytes, Command, bytes, bytes]] = {
    "an older SET's OK": (ACQUIRE, OK, ACQUIRE, OK, NIL),
    "an older extension's OK": (EXTEND, OK, ACQUIRE, OK, NIL),
    "a delete's :1": (RELEASE, b":1\r\n", EXISTS, b":1\r\n", b":0\r\n"),
    "an older EXISTS' :1": (EXISTS, b":1\r\n", EXISTS, b":1\r\n", b":0\r\n"),
    "an extension's :1": (EXTEND, b":1\r\n", EXISTS, b":1\r\n", b":0\r\n"),
}


def send_command(engine: Engine, command: Command, token: bytes, quorum: int = 2) -> Votes:
    if command is ACQUIRE:
        return attempt(engine, token=token, quorum=quorum)
    args = {RELEASE: (token,), EXTEND: (token, b"10000")}.get(command, ())
    return send_request(engine, command, *args, quorum=quorum)


@pytest.mark.parametrize(("first", "late", "second", "yes", "no"), LATE_REPLIES.values(), ids=LATE_REPLIES)
def test_late_reply_is_not_counted_for_the_next_request(
    engine_of, first: Command, late: bytes, second: Command, yes: bytes, no: bytes
) -> None:
    """Two nodes decide the first request; the third one replies to it during the second request."""
    connect = [expect("EXISTS"), send(b":1\r\n")]
    for position in with_new_engines(range(len(late + no))):
        split_send = split(late + no, position, pause=0.001) if position else send(late + no)
        with ExitStack() as stack:
            _, engine = scripted_engine(
                stack,
                engine_of,
                [*connect, expect(), send(late), expect(), send(yes), serve(by_command())],
                [*connect, expect(), send(late), expect(), send(no), serve(by_command())],
                [*connect, expect(), expect(), split_send, serve(by_command())],
            )
            send_request(engine, EXISTS, quorum=3)
            send_command(engine, first, b"old")
            votes = send_command(engine, second, b"new")
            assert votes.verdict == REFUSED, f"cut at {position}"
            assert node_votes(votes)[1:] == [NO, NO]
            engine.close()


@pytest.mark.timing
def test_reply_to_an_undo_is_not_counted_for_the_next_request(engine_of) -> None:
    """The undo of an attempt is answered during the next request, which also sends a delete to the node."""
    with ScriptedNode(
        [expect("SET"), expect("EVAL"), expect("EVAL"), send(OK + b":1\r\n:0\r\n"), serve(by_command())]
    ) as node:
        engine = engine_of(node.url)
        assert attempt(engine, limit=0.02).verdict == UNDECIDED
        eventually(lambda: node.received("SET"))
        votes = send_request(engine, RELEASE, TOKEN)
        assert votes.deleted == 0
        with timing_check():
            assert node_votes(votes) == [YES]
        engine.close()


# ---- which nodes may have a token ----


def test_an_attempt_reports_which_nodes_may_have_executed_it(engine_of) -> None:
    """`maybe_written` includes nodes that granted, sent an error or did not reply. It excludes nodes that
    refused or were unreachable.
    """
    with ExitStack() as stack:
        replies = [OK, NIL, b"-OOM no room\r\n", SILENT]
        nodes, _ = scripted_engine(stack, engine_of, *replies)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            closed_port = listener.getsockname()[1]
        engine = engine_of(*(node.url for node in nodes), f"redis://127.0.0.1:{closed_port}")
        votes = attempt(engine, quorum=3)
        assert node_votes(votes) == [YES, NO, FAULT, OPEN, FAULT]
        assert votes.maybe_written == 0b01101
        engine.close()


def test_release_is_sent_only_to_nodes_that_may_have_the_token(engine_of) -> None:
    with ExitStack() as stack:
        nodes = [stack.enter_context(ScriptedNode(answer=by_command(EVAL=b":1\r\n"))) for _ in range(3)]
        engine = engine_of(*(node.url for node in nodes))
        votes = engine.votes()
        engine.request(votes, RELEASE, b"name", (TOKEN,), 3, 2_000_000_000, 0b101)
        assert (votes.verdict, votes.deleted) == (GRANTED, 2)  # the node that is not asked counts as a yes
        engine.undo(b"name", TOKEN, 0b011)
        eventually(lambda: len(nodes[0].received()) == 2 and len(nodes[1].received()) == 1)
        assert [command.name for command in nodes[1].received()] == ["EVAL"]
        assert [command.name for command in nodes[2].received()] == ["EVAL"]


# ---- threads ----


def test_a_request_starts_no_threads(engine_of) -> None:
    during: list[int] = []

    def count(argv: Argv) -> bytes:
        during.append(thread_count())
        return OK

    with ExitStack() as stack:
        nodes = [stack.enter_context(ScriptedNode(answer=by_command(SET=count))) for _ in range(5)]
        engine = engine_of(*(node.url for node in nodes))
        attempt(engine, quorum=5)  # connects: after this each scripted node has a thread of its own
        eventually(lambda: all(len(node.peers) == 1 for node in nodes))
        before = thread_count()
        during.clear()
        attempt(engine, quorum=5)
        assert max(during) <= before


def test_concurrent_threads_use_separate_connections(engine_of) -> None:
    """Each of four concurrent threads gets its own connection, and later threads reuse the connections."""
    barrier = threading.Barrier(4)

    def reply_after_barrier(argv: Argv) -> bytes:
        barrier.wait(5)
        return OK

    with ScriptedNode(answer=by_command(SET=reply_after_barrier)) as node:
        engine = engine_of(node.url)
        connections = []
        for _ in range(4):
            threads = [InBackground(lambda: attempt(engine, token=None)) for _ in range(4)]
            assert all(thread.result().verdict == GRANTED for thread in threads)
            connections.append(len(node.peers))
        assert connections[0] >= 4
        assert connections[-1] == connections[1], connections


def test_a_forked_child_makes_connections_of_its_own(engine_of) -> None:
    with ScriptedNode(answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        parent_token = attempt(engine, token=None).token
        with warnings.catch_warnings():
            warnings.simplefilter(
                "ignore", DeprecationWarning
            )  # the child does nothing that needs other threads
            child = os.fork()
        if child == 0:
            try:
                os._exit(0 if node_votes(attempt(engine, token=None)) == [YES] else 1)
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0
        attempt(engine, token=None)
        received = node.received("SET")
        assert [command.connection for command in received] == [0, 1, 0]
        assert len({parent_token, *(command.argv[2] for command in received)}) == 3


# ---- connecting ----


@pytest.mark.timing
@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_UNIX])
@needs_full_backlog
def test_hanging_connect_fails_at_the_node_timeout(engine_of, socket_path: str, family: int) -> None:
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket(family))
        listener.bind(("127.0.0.1", 0) if family == socket.AF_INET else socket_path)
        listener.listen(0)
        full_backlog(listener, stack)
        name = listener.getsockname()
        engine = engine_of(f"redis://127.0.0.1:{name[1]}" if family == socket.AF_INET else f"unix://{name}")
        started = time.monotonic()
        votes = attempt(engine, limit=0.1)
        with timing_check():
            assert time.monotonic() - started < 0.1 * SLACK + TOLERANCE
        assert (node_votes(votes), causes(votes)) == (
            [FAULT],
            [f"no connection within {round(100 * SLACK)} ms"],
        )
        engine.close()


@pytest.mark.timing
def test_a_refused_connection_is_reported_at_once(engine_of) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    started = time.monotonic()
    votes = attempt(engine_of(f"redis://127.0.0.1:{port}"), limit=5.0)
    assert (node_votes(votes), causes(votes)) == ([FAULT], ["Connection refused"])
    with timing_check():
        assert time.monotonic() - started < TOLERANCE


def test_a_missing_unix_socket_is_reported_at_once(engine_of, socket_path: str) -> None:
    votes = attempt(engine_of(f"unix://{socket_path}"), limit=5.0)
    assert (node_votes(votes), causes(votes)) == ([FAULT], ["No such file or directory"])


@pytest.mark.timing
def test_unresolvable_host_name_fails_within_the_node_timeout(engine_of) -> None:
    started = time.monotonic()
    votes = attempt(engine_of("redis://no-such-host.invalid:6379"), limit=0.1)
    with timing_check():
        assert time.monotonic() - started < 0.1 * SLACK + TOLERANCE
    assert node_votes(votes) == [FAULT]
    assert causes(votes)[0]
