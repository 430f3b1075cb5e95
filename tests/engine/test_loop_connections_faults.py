"""Loop connections when servers fail, the loop is blocked, or they are closed. They never block the loop."""

from __future__ import annotations

import asyncio
import gc
import os
import random
import socket
import threading
import time
import warnings
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import redis
import redis.connection

import redbolt
from redbolt._engine import MAX_REPLY, READABLE, WRITABLE, engine_for
from redbolt._redis.commands import DELETE_LATCH, EXISTS, EXTEND, IS_OWNER, RELEASE
from redbolt._redis.quorum import FAULT, GRANTED, REFUSED, UNDECIDED, YES
from tests.support.clients import SLACK, eventually, fd_count, raw
from tests.support.event_loops import (
    Asked,
    Asker,
    gone,
    leave_open,
    on_loop,
    soon,
    thread_try,
    turns,
)
from tests.support.faults import paused
from tests.support.proxy import FaultProxy
from tests.support.requests import KEY, TOKEN, InBackground, by_name, causes, said
from tests.support.resp import NIL, OK, PONG, error, push
from tests.support.scripted import ScriptedNode
from tests.support.steps import (
    Step,
    expect,
    expect_end,
    half_close,
    hang_up,
    ignore_rest,
    reset,
    send,
    serve,
    wait,
)
from tests.support.tls import Certificate, TlsFront

STILL = 0.4 * SLACK  # seconds for which a busy machine may delay the loop
SHORT = 0.25  # seconds: the node timeout where some node does not reply; the others reply within it
LONG = 20.0  # seconds: a timeout that expires only if the test moves the clock
LEFT_OUT = "left out until it answers again"


def urls(nodes: Any) -> list[str]:
    return [node.url for node in nodes]


def silent(argv: object) -> None:
    """An ``Answer`` that never replies."""


class Beat:
    """A task that wakes every few milliseconds, and fails the test if the loop was blocked."""

    def __init__(self) -> None:
        self.longest = 0.0
        self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        while True:
            started = time.monotonic()
            await asyncio.sleep(0.005)
            self.longest = max(self.longest, time.monotonic() - started)

    async def __aenter__(self) -> Beat:
        return self

    async def __aexit__(self, *error: object) -> None:
        self._task.cancel()
        await asyncio.sleep(0)
        if error == (None, None, None):
            assert self.longest < STILL, f"the loop stood still for {self.longest:.3f} s"


# ---- paused servers ----


@on_loop
async def test_a_stopped_node_of_five_costs_its_limit_at_most_once(
    engine_of, valkeys, loop_kind: str
) -> None:
    """Requests that reach their quorum without the node do not wait; those that need all nodes wait once."""
    engine = engine_of(*urls(valkeys))
    asker = Asker(engine)
    await asker.ask(EXISTS, quorum=5)
    with paused(valkeys[1]):
        async with Beat():
            started = time.monotonic()
            for _ in range(5):
                votes = await asker.attempt(token=None, limit=LONG)
                assert (votes.verdict, votes.yes) == (GRANTED, 3)
                assert (await asker.ask(RELEASE, votes.token, limit=LONG)).verdict == GRANTED
            assert time.monotonic() - started < 1.0 * SLACK
            votes = await asker.attempt(token=None, quorum=5, limit=SHORT)
            assert (votes.verdict, said(votes)[1]) == (UNDECIDED, FAULT)
            assert causes(votes)[1] == f"no answer within {round(SHORT * SLACK * 1000)} ms"
            assert engine.unavailable() == 0b00010
            started = time.monotonic()
            for _ in range(5):
                votes = await asker.attempt(token=None, quorum=5, limit=LONG)
                assert said(votes) == [YES, FAULT, YES, YES, YES]
                assert causes(votes)[1].startswith(LEFT_OUT)
            assert time.monotonic() - started < 1.0 * SLACK
    await soon(lambda: engine.unavailable() == 0)
    votes = await asker.attempt(token=None, quorum=5)
    assert votes.verdict == GRANTED, causes(votes)
    await asker.ask(RELEASE, votes.token, quorum=5)
    await gone(valkeys)


@pytest.mark.timing
@on_loop
async def test_a_node_that_swallows_everything_costs_its_limit_at_most_once(engine_of, valkeys) -> None:
    """All connections look open, also those that are opened later."""
    with FaultProxy(valkeys[0]) as proxy:
        engine = engine_of(proxy.url, valkeys[1].url, valkeys[2].url)
        asker = Asker(engine)
        await asker.ask(EXISTS, quorum=3)
        proxy.swallow()
        async with Beat():
            started = time.monotonic()
            for _ in range(20):
                votes = await asker.attempt(token=None, quorum=3, limit=SHORT)
                assert said(votes) == [FAULT, YES, YES]
            took = time.monotonic() - started
            assert SHORT * SLACK <= took < (SHORT + 0.5) * SLACK
        proxy.heal()
        await soon(lambda: engine.unavailable() == 0)
        assert (await asker.attempt(token=b"next", quorum=3)).yes == 3
    await asker.ask(RELEASE, b"next", quorum=3)


@on_loop
async def test_limits_are_by_the_librarys_clock(engine_of, clock) -> None:
    """Each request ends at its own timeout, in whatever order they were made."""
    with ScriptedNode(answer=silent) as node:
        asker = Asker(engine_of(node.url))
        first, second = asker.attempt(limit=100.0), asker.attempt(b"other", b"other", limit=50.0)
        read = asker.ask(EXISTS, limit=75.0)
        await soon(lambda: len(node.received()) == 3)
        for ends in (second, read, first):
            await turns()
            assert not ends.future.done()
            clock(26.0 * SLACK if ends is not second else 51.0 * SLACK)
            votes = await asyncio.wait_for(ends, 5 * SLACK)
            assert (votes.verdict, said(votes)) == (UNDECIDED, [FAULT])


@on_loop
async def test_a_clock_that_is_set_back_ends_no_request(engine_of, clock) -> None:
    with ScriptedNode(answer=by_name(SET=OK)) as node:
        asker = Asker(engine_of(node.url))
        await asker.attempt()
        clock(-5.0)
        assert (await asker.attempt()).verdict == GRANTED
        assert (await asker.ask(RELEASE, TOKEN)).verdict == GRANTED


@pytest.mark.parametrize("fresh", [False, True], ids=["asked before", "asked in between"])
@on_loop
async def test_a_loop_that_stands_still_blames_no_node(engine_of, fresh: bool, loop_kind: str) -> None:
    """Replies that arrived while the loop was blocked count, even if it reads them after the timeout."""
    with ExitStack() as stack:
        nodes = [stack.enter_context(ScriptedNode(answer=by_name(SET=OK))) for _ in range(3)]
        engine = engine_of(*urls(nodes))
        asker = Asker(engine)
        await asker.attempt(quorum=3)
        for number in range(3):
            asked = asker.attempt(token=b"%d" % number, quorum=3, limit=0.2)
            if not fresh:
                await turns(1)
            time.sleep(0.3 * SLACK)
            votes = await asked
            assert (votes.verdict, votes.yes) == (GRANTED, 3), causes(votes)
            assert engine.unavailable() == 0
            assert not engine.pending(b"%d" % number)
        assert [len(node.peers) for node in nodes] == [1, 1, 1]


@on_loop
async def test_a_loop_that_stands_still_while_it_connects_blames_no_node(engine_of, valkeys) -> None:
    engine = engine_of(*urls(valkeys))
    asker = Asker(engine)
    for _ in range(2):
        asked = asker.attempt(token=None, quorum=5, limit=0.2)
        time.sleep(0.3 * SLACK)
        votes = await asked
        assert engine.unavailable() == 0
        if votes.verdict == GRANTED:
            break
    assert votes.verdict == GRANTED, causes(votes)
    await asker.ask(RELEASE, votes.token, quorum=5)


# ---- unresponsive nodes ----


@on_loop
async def test_loop_connections_send_only_deletes_to_an_unresponsive_node(engine_of) -> None:
    """This holds until the node replies to anything."""
    go = threading.Event()
    first = [
        expect("SET"), expect("EVAL"), expect(), expect("EVAL"), wait(go), send(OK, b":1\r\n" * 3),
        serve(by_name(SET=OK, EVAL=b":0\r\n", DELIFEQ=b":0\r\n")),
    ]  # fmt: skip
    with ScriptedNode(first, answer=silent) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        assert (await asker.attempt(limit=SHORT)).verdict == UNDECIDED
        async with Beat():
            for _ in range(10):
                votes = await asker.attempt(token=None, limit=LONG)
                assert causes(votes)[0].startswith(LEFT_OUT)
            assert causes(await asker.ask(EXISTS, limit=LONG))[0].startswith(LEFT_OUT)
            assert causes(await asker.ask(EXTEND, TOKEN, b"5000", limit=LONG))[0].startswith(LEFT_OUT)
            assert said(await asker.ask(RELEASE, b"held", limit=SHORT)) == [FAULT]
            asker.line.undo(KEY, b"discarded")
        go.set()
        await soon(lambda: engine.unavailable() == 0)
        assert (await asker.attempt(token=b"next")).verdict == GRANTED
        tokens = [b"SET", TOKEN, b"held", b"discarded", b"next"]
        of_first = [one for one in node.received() if one.connection == 0]
        assert [one.name for one in of_first][:2] == ["SET", "EVAL"]
        assert [token in one.argv for token, one in zip(tokens[1:], of_first[1:], strict=True)] == [True] * 4
        retire(asker)


def retire(asker: Asker) -> None:
    """Close all connections, so that the scripts of the nodes end."""
    asker.close()
    asker.engine.close()


@pytest.mark.parametrize(
    "late", [OK, NIL, error("LOADING server is loading"), push("invalidate", None) + OK], ids=repr
)
@on_loop
async def test_any_late_reply_makes_an_unresponsive_node_available_to_the_loop(
    engine_of, late: bytes
) -> None:
    go = threading.Event()
    first = [expect("SET"), expect("EVAL"), wait(go), send(late, b":0\r\n"), serve(by_name(SET=OK))]
    with ScriptedNode(first, answer=silent) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        votes = await asker.attempt(limit=SHORT)
        assert engine.unavailable() == 1
        go.set()
        await soon(lambda: engine.unavailable() == 0)
        assert votes.verdict == UNDECIDED
        assert (await asker.attempt(token=b"next")).verdict == GRANTED
        retire(asker)


@on_loop
async def test_loop_connections_replace_an_unresponsive_connection(engine_of, clock) -> None:
    """The loop stops listening before the connection is retired. Its undos are sent on another connection at
    once, and again after its end.
    """
    go = threading.Event()
    first = [expect("SET"), expect("EVAL"), expect_end(), wait(go), hang_up()]
    with ScriptedNode(first, answer=by_name(PING=PONG, SET=OK, EVAL=b":1\r\n")) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        asked = asker.attempt(limit=SHORT, lease=60)
        await soon(lambda: node.received("SET"))
        fd = asker.host.heard[0][0]
        await asked
        clock(1.0 * SLACK)
        await soon(lambda: (0, fd, 0) in asker.host.listens)
        await soon(lambda: engine.unavailable() == 0)
        assert {one.name for one in node.received() if one.connection > 0} <= {"PING", "EXISTS", "EVAL"}
        await soon(lambda: len(node.received("EVAL")) == 2)
        go.set()
        await soon(lambda: not engine.pending(TOKEN))
        assert (await asker.attempt(token=b"next")).verdict == GRANTED
        of_token = [(one.name, one.connection) for one in node.received() if TOKEN in one.argv]
        assert of_token[:3] == [("SET", 0), ("EVAL", 0), ("EVAL", of_token[2][1])]
        retire(asker)


# ---- connections that end ----


@pytest.mark.parametrize("end", [hang_up, reset, half_close], ids=lambda end: end.__name__)
@on_loop
async def test_a_connection_that_ends_is_a_fault_for_all_who_wait(
    engine_of, end: Any, loop_kind: str
) -> None:
    """Waiting requests fail at once. The next connection first undoes what may have been written."""
    first = [expect("SET"), send(OK), *[expect()] * 3, end()]
    back = by_name(PING=PONG, SET=OK, EVAL=b":1\r\n", EXISTS=b":1\r\n")
    with ScriptedNode([*first, ignore_rest()] if end is half_close else first, answer=back) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        await asker.attempt(b"first", b"first")
        started = time.monotonic()
        asked = [asker.attempt(b"a", b"a", limit=LONG), asker.ask(EXISTS, limit=LONG), asker.ask(EXISTS)]
        for one in asked:
            votes = await one
            assert (votes.verdict, said(votes)) == (UNDECIDED, [FAULT])
        assert time.monotonic() - started < 1.0 * SLACK

        async def is_back() -> bool:
            return (await asker.attempt(b"b", b"b")).verdict == GRANTED

        while not await is_back():
            await asyncio.sleep(0.01)
        await soon(lambda: not engine.pending(b"a"))
        (paid, *_) = [one for one in node.received("EVAL") if b"a" in one.argv]
        of_next = [one for one in node.received() if one.connection == paid.connection > 0]
        assert next(one for one in of_next if one.name != "PING") == paid
        retire(asker)


@on_loop
async def test_a_connection_that_has_ended_meanwhile_is_replaced_in_the_next_round(engine_of) -> None:
    ended = threading.Event()
    with ScriptedNode([expect("SET"), send(OK), wait(ended), hang_up()], answer=by_name(SET=OK)) as node:
        asker = Asker(engine_of(node.url))
        await asker.attempt()
        ended.set()
        await soon(lambda: not node.peers[0].open)
        for _ in range(3):
            assert (await asker.attempt()).verdict == GRANTED
        retire(asker)


@pytest.mark.parametrize("keep", [0, 1, 4])
@on_loop
async def test_a_truncated_reply_is_a_fault_and_leaves_a_pending_undo(engine_of, valkey, keep: int) -> None:
    """The server has executed the SET. The undo is sent on the next connection, whatever opens it."""
    with FaultProxy(valkey) as proxy:
        engine = engine_of(proxy.url)
        asker = Asker(engine)
        await asker.ask(EXISTS)
        proxy.cut_reply(keep, "SET")
        votes = await asker.attempt()
        assert (votes.verdict, said(votes), votes.maybe_written) == (UNDECIDED, [FAULT], 1)
        await gone([valkey])
        await soon(lambda: not engine.pending(TOKEN))


@on_loop
async def test_a_killed_node_and_its_return(engine_of, valkeys, clock, loop_kind: str) -> None:
    engine = engine_of(*urls(valkeys[:3]))
    asker = Asker(engine)
    await asker.ask(EXISTS, quorum=3)
    valkeys[2].kill()
    try:
        async with Beat():
            for _ in range(10):
                votes = await asker.attempt(token=None, quorum=3)
                assert said(votes)[:2] == [YES, YES]
                assert said(votes)[2] == FAULT
    finally:
        valkeys[2].start()
    clock(5.0)

    async def is_back() -> bool:
        votes = await asker.attempt(token=b"next", quorum=3)
        await asker.ask(RELEASE, b"next", quorum=2)
        return votes.verdict == GRANTED

    while not await is_back():
        await asyncio.sleep(0.02)
    await gone(valkeys[:3])


@pytest.mark.parametrize("how", ["decided", "given up"])
@on_loop
async def test_an_unsent_delete_is_sent_when_the_node_accepts_connections_again(
    engine_of, valkey, how: str, clock
) -> None:
    """The node refuses connections. When it accepts them again, the delete is sent by itself."""
    with FaultProxy(valkey) as proxy:
        engine = engine_of(proxy.url)
        asker = Asker(engine)
        assert (await asker.attempt()).verdict == GRANTED
        proxy.refuse()
        proxy.reset_connections()
        await soon(lambda: not asker.host.heard)
        asked = asker.ask(RELEASE, TOKEN)
        if how == "decided":
            assert (await asked).verdict == UNDECIDED
        else:
            asker.cancel(asked)
        await turns()
        assert raw(valkey, "GET", KEY) == TOKEN
        proxy.accept()
        await gone([valkey], timeout=5)


@on_loop
async def test_cancelling_a_granted_attempt_on_a_lost_connection_leaves_a_pending_undo(
    engine_of, valkey
) -> None:
    with FaultProxy(valkey) as proxy:
        asker = Asker(engine_of(proxy.url))
        asked = asker.attempt()
        await asked
        proxy.refuse()
        proxy.reset_connections()
        await soon(lambda: not asker.host.heard)
        asker.cancel(asked)
        proxy.accept()
        await gone([valkey], timeout=5)


# ---- invalid replies ----


@pytest.mark.parametrize(
    "garbage",
    [
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        b"\x15\x03\x01\0\x02\x02\r\n",
        b":1\r\n",
        b"$5\r\nabc",
        b"*1\r\n:1\r\n",
    ],
    ids=repr,
)
@on_loop
async def test_an_invalid_reply_fails_all_requests_on_its_connection(engine_of, garbage: bytes) -> None:
    script = [expect("SET"), expect("SET"), send(garbage), hang_up()]
    with ScriptedNode(script, answer=by_name(PING=PONG, SET=OK)) as node:
        asker = Asker(engine_of(node.url))
        asked = [asker.attempt(b"a", b"a"), asker.attempt(b"b", b"b")]
        for one in asked:
            assert (await one).verdict == UNDECIDED
        assert not asker.host.faults
        retire(asker)


@on_loop
async def test_an_unsolicited_reply_does_not_grant_the_next_attempt(engine_of) -> None:
    script = [expect("SET"), send(OK, OK), ignore_rest()]
    with ScriptedNode(script, answer=by_name(PING=PONG, SET=NIL)) as node:
        asker = Asker(engine_of(node.url))
        assert (await asker.attempt()).verdict == GRANTED
        votes = await asker.attempt(token=b"next")
        assert votes.verdict in (REFUSED, UNDECIDED)
        retire(asker)


@on_loop
async def test_a_reply_without_end_is_cut_off(engine_of) -> None:
    def flood(peer: Any) -> None:
        peer.send(b"$2000000000\r\n")
        try:
            for _ in range(4 * MAX_REPLY // 65536):
                peer.send(b"x" * 65536)
        except OSError:
            pass

    with ScriptedNode(answer=by_name(GETRANGE=Step("flood", flood), PING=PONG)) as node:
        asker = Asker(engine_of(node.url))
        async with Beat():
            votes = await asker.ask(IS_OWNER, TOKEN, b"6")
        assert said(votes) == [FAULT]
        assert "no answer" not in causes(votes)[0]
        retire(asker)


# ---- connecting ----


def full_backlog(listener: socket.socket, stack: ExitStack) -> None:
    """Fill the backlog of a listening socket: further connects hang (or, on a unix socket, get EAGAIN)."""
    for _ in range(3):
        client = stack.enter_context(socket.socket(listener.family))
        client.setblocking(False)
        try:
            client.connect(listener.getsockname())
        except BlockingIOError:
            pass


@pytest.mark.timing
@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_UNIX], ids=["tcp", "unix"])
@on_loop
async def test_a_connect_that_hangs_ends_with_the_limit(engine_of, tmp_path: Path, family: int) -> None:
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket(family))
        listener.bind(("127.0.0.1", 0) if family == socket.AF_INET else str(tmp_path / "s"))
        listener.listen(0)
        full_backlog(listener, stack)
        name = listener.getsockname()
        url = f"unix://{name}" if family == socket.AF_UNIX else f"redis://{name[0]}:{name[1]}"
        asker = Asker(engine_of(url))
        async with Beat():
            started = time.monotonic()
            votes = await asker.attempt(limit=0.6)
            assert 0.6 * SLACK <= time.monotonic() - started < 0.6 * SLACK + STILL
        assert said(votes) == [FAULT]
        assert causes(votes) == [f"no connection within {round(600 * SLACK)} ms"]
        assert votes.maybe_written == 0
        assert said(await asker.attempt(limit=LONG)) == [FAULT]
        retire(asker)


@on_loop
async def test_the_time_for_a_connect_may_be_shorter(engine_of) -> None:
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        full_backlog(listener, stack)
        engine = engine_of(f"redis://127.0.0.1:{listener.getsockname()[1]}?socket_connect_timeout=0.1")
        asker = Asker(engine)
        votes = await asker.attempt(limit=LONG)
        assert causes(votes) == ["no connection within 100 ms"]
        retire(asker)


@pytest.mark.parametrize("address", ["redis://127.0.0.1:1", "unix:///nowhere/at/all"])
@on_loop
async def test_a_connection_error_is_reported_without_waiting_for_the_timeout(
    engine_of, address: str, loop_kind: str
) -> None:
    asker = Asker(engine_of(address))
    started = time.monotonic()
    for _ in range(3):
        asked = [asker.attempt(limit=LONG), asker.ask(RELEASE, TOKEN, limit=LONG)]
        for one in asked:
            votes = await one
            assert (said(votes), votes.maybe_written) == ([FAULT], 0)
            assert causes(votes) != [""]
    assert time.monotonic() - started < 1.0 * SLACK


@on_loop
async def test_host_names_are_resolved_without_blocking_the_loop(engine_of, valkey) -> None:
    """Of the two names, one exists."""
    asker = Asker(engine_of(f"redis://localhost:{valkey.port}", "redis://no-such-name.invalid:1"))
    async with Beat():
        votes = await asker.attempt(quorum=2, limit=LONG)
    assert said(votes) == [YES, FAULT]
    assert "no such name" in causes(votes)[1].lower() or "name" in causes(votes)[1].lower()
    await asker.ask(RELEASE, TOKEN, quorum=1)


@on_loop
async def test_a_password_is_sent_first(engine_of, valkey) -> None:
    raw(valkey, "CONFIG", "SET", "requirepass", "secret")
    try:
        url = valkey.url.replace("redis://", "redis://:secret@")
        asker = Asker(engine_of(url))
        assert (await asker.attempt()).verdict == GRANTED
        assert (await asker.ask(RELEASE, TOKEN)).deleted == 1
        wrong = Asker(engine_of(valkey.url.replace("redis://", "redis://:wrong@")))
        votes = await wrong.attempt()
        assert said(votes) == [FAULT]
        assert "wrong" not in causes(votes)[0] or "WRONGPASS" in causes(votes)[0]
    finally:
        raw(url, "CONFIG", "SET", "requirepass", "")


@pytest.mark.slow
@on_loop
async def test_tls(tmp_path: Path, valkey, loop_kind: str) -> None:
    """Only the pure engine supports TLS. A thread makes the handshake, and all decrypted data is read."""
    with TlsFront(valkey, Certificate(tmp_path)) as front:
        node = redbolt.Node.from_url(f"rediss://localhost:{front.port}?ssl_ca_certs={front.ca}")
        asker = Asker(engine_for((node,), "pure"))
        async with Beat():
            assert (await asker.attempt()).verdict == GRANTED
            assert (await asker.ask(RELEASE, TOKEN)).deleted == 1
        found = await asyncio.gather(*[asker.attempt(b"%d" % number, limit=8) for number in range(300)])
        assert {votes.verdict for votes in found} == {GRANTED}
        given_up = asker.attempt()
        await turns(1)
        asker.cancel(given_up)
        assert (await asker.attempt(token=b"next")).verdict == GRANTED
        retire(asker)


class Slow(redis.connection.Connection):
    """Waits before it connects."""

    def __init__(self, gate: threading.Event, **settings: Any) -> None:
        self.gate = gate
        super().__init__(**settings)

    def connect(self) -> None:
        assert self.gate.wait(10)
        super().connect()


@on_loop
async def test_a_node_becomes_available_when_a_slow_redis_client_has_connected(valkey) -> None:
    """The connection is opened in a thread. Requests that are cancelled meanwhile are not sent."""
    gate = threading.Event()
    pool = redis.ConnectionPool(connection_class=Slow, gate=gate, host=valkey.host, port=valkey.port)
    engine = engine_for((redbolt.Node.from_client(redis.Redis(connection_pool=pool)),), "pure")
    asker = Asker(engine)
    async with Beat():
        votes = await asker.attempt(limit=0.1)
        assert said(votes) == [FAULT]
        asker.cancel(asker.attempt(b"other"))
        gate.set()
        await soon(lambda: engine.unavailable() == 0)
        while (await asker.attempt(token=b"next")).verdict != GRANTED:
            await asyncio.sleep(0.01)
    assert raw(valkey, "KEYS", "*") == [KEY]
    retire(asker)


# ---- full send buffers ----


@on_loop
async def test_a_full_send_buffer_neither_blocks_the_loop_nor_loses_a_queued_command(
    engine_of, valkey, loop_kind: str
) -> None:
    """Unanswered commands are limited: beyond the limit a request fails at once, and nothing of it is sent.
    Cancelled attempts are undone, and all others are answered when the server continues.
    """
    engine = engine_of(valkey.url)
    asker = Asker(engine)
    await asker.ask(EXISTS)
    narrow(asker.host.heard[0][0])
    tokens = [b"%d" % number + b"t" * 60_000 for number in range(75)]
    with paused(valkey):
        async with Beat():
            asked = []
            for token in tokens:
                asked.append(asker.attempt(token[:3], token, limit=LONG))
                await turns(1)
            refused = [one for one in asked if one.future.done()]
            kept = [one for one in asked if one not in refused]
            assert refused
            assert len(kept) > 3
            for one in refused:
                assert (await one).verdict == UNDECIDED
                assert (causes(one.votes), one.votes.maybe_written) == (["too many unanswered commands"], 0)
            for one in kept[:3]:
                asker.cancel(one)
    for one in kept[3:]:
        assert (await one).verdict == GRANTED
    keys = sorted(one.votes.token[:3] for one in kept[3:])
    await soon(lambda: sorted(raw(valkey, "KEYS", "*")) == keys)
    await soon(lambda: not any(engine.pending(one.votes.token) for one in asked))


@on_loop
async def test_unsent_data_is_sent_when_the_socket_is_writable_again(
    engine_of, valkey, loop_kind: str
) -> None:
    """The rest is sent when the loop reports that the socket is writable. No caller is blocked."""
    asker = Asker(engine_of(valkey.url))
    await asker.ask(EXISTS)
    fd = asker.host.heard[0][0]
    narrow(fd)
    token = b"t" * 60_000
    keys = [b"%d" % number for number in range(4)]
    with paused(valkey):
        async with Beat():
            asked = [asker.attempt(key, token, limit=LONG) for key in keys]
            await turns()
            assert asker.host.listens[-1] == (0, fd, READABLE | WRITABLE)
            asker.cancel(asked[3])
    assert [(await one).verdict for one in asked[:3]] == [GRANTED] * 3
    await soon(lambda: asker.host.listens[-1] == (0, fd, READABLE))
    assert (await asker.attempt(b"next")).verdict == GRANTED
    assert sorted(raw(valkey, "KEYS", "*")) == [b"0", b"1", b"2", b"next"]


def narrow(fd: int) -> None:
    """Shrink the send buffer of a socket."""
    with socket.socket(fileno=os.dup(fd)) as same:
        same.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)


# ---- closing ----


@on_loop
async def test_closing_loop_connections_ends_running_requests(engine_of, valkeys, loop_kind: str) -> None:
    servers = list(valkeys)[:3]
    engine = engine_of(*urls(servers))
    asker = Asker(engine)
    await asker.ask(EXISTS, quorum=3)
    with paused(*servers):
        sent = asker.attempt(b"sent", b"sent", limit=LONG)
        drop = asker.ask(RELEASE, b"dropped", limit=LONG)
        await turns(2)
        unsent = asker.attempt(b"unsent", b"unsent", limit=LONG)
        asker.line.close()
        for one in (sent, drop, unsent):
            votes = await asyncio.wait_for(one, 5 * SLACK)
            assert (votes.verdict, said(votes)) == (UNDECIDED, [FAULT] * 3)
            assert set(causes(votes)) == {"closed"}
        assert not asker.host.heard
        asker.cancel(sent)
    await gone(servers)


@on_loop
async def test_closing_loop_connections_while_they_connect_leaves_no_key(engine_of, valkey) -> None:
    engine = engine_of(valkey.url, "redis://no-such-name.invalid:1")
    for count in range(4):
        asker = Asker(engine)
        asked = asker.attempt(quorum=2, limit=LONG)
        await turns(count)
        asker.close()
        assert (await asked).verdict == UNDECIDED
        await gone([valkey])


@on_loop
async def test_loop_connections_can_be_closed_in_a_result_callback(engine_of, valkey) -> None:
    """The callback of a result may close the connections."""
    asker = Asker(engine_of(valkey.url))
    asked = [asker.attempt(b"%d" % number, b"%d" % number) for number in range(3)]
    asked[0].future.add_done_callback(lambda _: asker.line.close())
    for one in asked:
        await one
    for one in asked:
        asker.cancel(one)
    await gone([valkey])


@pytest.mark.parametrize("state", ["idle", "running", "connecting"])
def test_a_loop_that_is_closed_with_rounds_running(engine_of, valkey, state: str, loop_kind: str) -> None:
    """No descriptor stays open, and nothing refers to the loop or its connections."""
    engine = engine_of(valkey.url)
    before = fd_count()
    left: list[Any] = []

    async def main() -> None:
        asker = Asker(engine)
        if state != "connecting":
            await asker.ask(EXISTS)
        if state != "idle":
            valkey.pause()
            asker.attempt(limit=LONG)
            await turns(2 if state == "running" else 0)
        left.append(weakref.ref(asker.line))
        left.append(weakref.ref(asyncio.get_running_loop()))

    leave_open(main, loop_kind)
    valkey.resume()
    gc.collect()
    redbolt._engine.event_loop._sweep()  # as the next loop does
    gc.collect()
    assert [ref() for ref in left] == [None, None]
    eventually(lambda: not raw(valkey, "EXISTS", KEY), 3, "the key is gone")
    redbolt.close()
    eventually(lambda: fd_count() <= before, 3, "its descriptors are closed")


def test_loop_connections_can_be_closed_after_their_loop(engine_of, valkey, loop_kind: str) -> None:
    """The connections may be closed after their loop."""
    left: list[Asker] = []

    async def main() -> None:
        asker = Asker(engine_of(valkey.url))
        asker.attempt(limit=LONG).future.add_done_callback(lambda _: None)
        left.append(asker)

    with paused(valkey):
        leave_open(main, loop_kind)
        left[0].close()
    eventually(lambda: not raw(valkey, "EXISTS", KEY), 3, "the key is gone")


@on_loop
async def test_loop_connections_can_be_closed_by_another_thread(engine_of, valkey) -> None:
    """A finalizer may do this."""
    for number in range(5):
        asker = Asker(engine_of(valkey.url))
        granted = asker.attempt(b"%d" % number)
        await granted
        running = asker.attempt(b"other %d" % number, limit=LONG)
        InBackground(asker.line.close).result()
        await asyncio.wait_for(asyncio.wait([running.future]), 5 * SLACK)
        InBackground(lambda asker=asker, granted=granted: asker.cancel(granted)).result()  # type: ignore[misc]
        await soon(lambda asker=asker: not asker.host.heard)  # type: ignore[misc]
        await turns()
    await gone([valkey])


@on_loop
async def test_closing_loop_connections_in_another_thread_does_not_affect_other_sockets(
    engine_of, valkey
) -> None:
    """The loop may be blocked for a while, and another socket may get the same descriptor number."""
    asker = Asker(engine_of(valkey.url))
    await asker.ask(EXISTS)
    fd = asker.host.heard[0][0]
    InBackground(asker.line.close).result()
    time.sleep(0.05)
    with ExitStack() as stack:
        ours, theirs = (stack.enter_context(end) for end in socket.socketpair())
        if theirs.fileno() == fd:
            ours, theirs = theirs, ours
        loop = asyncio.get_running_loop()
        heard = loop.create_future()
        loop.add_reader(ours, lambda: None if heard.done() else heard.set_result(ours.recv(10)))
        await turns()
        theirs.send(b"x")
        try:
            assert await asyncio.wait_for(heard, 1.0 * SLACK) == b"x"
        finally:
            loop.remove_reader(ours)


@on_loop
async def test_descriptors_return_to_the_baseline(engine_of, valkeys) -> None:
    """Also with many loop connections that are each used once."""
    engine = engine_of(*urls(valkeys))
    before = fd_count()
    for _ in range(10):
        asker = Asker(engine)
        votes = await asker.attempt(token=None, quorum=5)
        asker.cancel(Asked(votes, asker.host.future(), True))
        asker.close()
    engine.close()
    await soon(lambda: fd_count() <= before)
    await gone(valkeys)


# ---- forks ----


@on_loop
async def test_a_forked_child_cannot_use_the_loop_connections_of_its_parent(
    engine_of, valkey, loop_kind: str
) -> None:
    """In the child, `cancel`, `undo` and `close` do nothing, all else is an error. The parent continues."""
    engine = engine_of(valkey.url)
    asker = Asker(engine)
    held = asker.attempt()
    await held
    running = asker.attempt(b"other")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # the child does nothing that needs other threads
        child = os.fork()
    if child == 0:
        try:
            os._exit(in_the_child(asker, held, running, valkey.url))
        finally:
            os._exit(99)
    _, status = await asyncio.to_thread(os.waitpid, child, 0)
    assert os.waitstatus_to_exitcode(status) == 0
    assert (await running).verdict == GRANTED
    assert raw(valkey, "GET", KEY) == TOKEN
    for key in (KEY, b"other"):
        assert (await asker.ask(RELEASE, TOKEN, key=key)).deleted == 1


def in_the_child(asker: Asker, held: Asked, running: Asked, url: str) -> int:
    """Return the number of the check that failed, or 0."""
    line = asker.line
    calls: list[Callable[[], object]] = [
        lambda: asker.attempt(b"child"),
        lambda: asker.ask(EXISTS),
        lambda: line.post(DELETE_LATCH, KEY, ()),
        line.flush,
        line.run_timers,
        lambda: line.read(0),
        lambda: line.write(0),
    ]
    for number, call in enumerate(calls, 1):
        try:
            call()
        except RuntimeError:
            continue
        return number
    for votes in (held.votes, running.votes):
        line.cancel(votes)
    line.undo(KEY, TOKEN)
    line.close()
    return 0 if raw(url, "GET", KEY) == TOKEN and running.future.done() is False else 50


# ---- all faults together ----


@pytest.mark.slow
@on_loop
async def test_nothing_is_left_of_many_tasks_that_are_cancelled(engine_of, valkeys, loop_kind: str) -> None:
    """Tasks are cancelled at random moments, proxies lose some replies, and a thread uses the same engine."""
    servers = list(valkeys)[:3]
    chance = random.Random(7)
    with ExitStack() as stack:
        proxies = [stack.enter_context(FaultProxy(server)) for server in servers]
        engine = engine_of(*urls(proxies))
        asker = Asker(engine)
        held: list[bytes] = []
        tokens: list[bytes] = []

        async def work(number: int) -> None:
            key = b"key %d" % (number % 5)
            for count in range(6):
                token = b"%d/%d" % (number, count)
                tokens.append(token)
                asked = asker.attempt(key, token, limit=1.0)
                try:
                    votes = await asked
                except asyncio.CancelledError:
                    asker.cancel(asked)
                    raise
                if votes.verdict == GRANTED:
                    holders = [raw(server, "GET", key) for server in servers]
                    assert holders.count(token) >= 2, (token, holders)
                    held.append(token)
                    drop = asker.ask(RELEASE, token, key=key, limit=1.0)
                    try:
                        await drop
                    except asyncio.CancelledError:
                        asker.cancel(drop)
                        raise
                await asyncio.sleep(chance.random() * 0.005)

        def in_a_thread() -> None:
            for count in range(40):
                token = b"thread/%d" % count
                if thread_try(engine, key=b"key 0", token=token, limit=1.0).verdict == GRANTED:
                    engine.undo(b"key 0", token)

        thread = InBackground(in_a_thread)
        tasks = [asyncio.create_task(work(number)) for number in range(30)]
        for task in tasks[::2]:
            await asyncio.sleep(chance.random() * 0.004)
            if chance.random() < 0.3:
                chance.choice(proxies).drop_reply(then="reset")
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert not [one for one in results if isinstance(one, Exception)], results
        await asyncio.to_thread(thread.result)
        assert held
        await gone(servers, timeout=10)
        await soon(lambda: not any(map(engine.pending, tokens)), 10)
