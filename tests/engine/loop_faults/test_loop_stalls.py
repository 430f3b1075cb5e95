"""Loop connections with paused servers, unresponsive nodes, a blocked loop and full send buffers."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import time
from contextlib import ExitStack

import pytest

from redbolt._redis.commands import EXISTS, EXTEND, RELEASE
from redbolt._redis.quorum import FAULT, GRANTED, REFUSED, UNDECIDED, YES
from tests.engine.loop_faults.helpers import LONG, Beat
from tests.support.clients import SLACK, raw, urls_of
from tests.support.event_loops import (
    Asker,
    gone,
    on_loop,
    retire,
    soon,
    turns,
)
from tests.support.faults import paused
from tests.support.requests import KEY, TOKEN, by_name, causes, said
from tests.support.resp import OK, PONG
from tests.support.scripted import ScriptedNode
from tests.support.steps import (
    expect,
    expect_end,
    handshake,
    hang_up,
    send,
    serve,
    wait,
)
from tests.support.time_checks import check_of_time

SHORT = 0.25  # seconds: the node timeout where some node does not reply; the others reply within it
LEFT_OUT = "left out until it answers again"


def silent(argv: object) -> None:
    """An ``Answer`` that never replies."""


# ---- paused servers ----


@pytest.mark.timing
@on_loop
async def test_a_stopped_node_of_five_costs_its_limit_at_most_once(
    engine_of, valkeys, loop_kind: str
) -> None:
    """Requests that reach their quorum without the node do not wait; those that need all nodes wait once."""
    engine = engine_of(*urls_of(valkeys))
    asker = Asker(engine)
    await asker.ask(EXISTS, quorum=5)
    with paused(valkeys[1]):
        async with Beat():
            started = time.monotonic()
            for _ in range(5):
                votes = await asker.attempt(token=None, limit=LONG)
                assert (votes.verdict, votes.yes) == (GRANTED, 3)
                assert (await asker.ask(RELEASE, votes.token, limit=LONG)).verdict == GRANTED
            with check_of_time():
                assert time.monotonic() - started < LONG / 2
            votes = await asker.attempt(token=None, quorum=5, limit=SHORT)
            assert (votes.verdict, said(votes)[1]) == (UNDECIDED, FAULT)
            assert causes(votes)[1] == f"no answer within {round(SHORT * SLACK * 1000)} ms"
            with check_of_time():
                assert engine.unavailable() == 0b00010
            started = time.monotonic()
            for _ in range(5):
                votes = await asker.attempt(token=None, quorum=5, limit=LONG)
                with check_of_time():
                    assert said(votes) == [YES, FAULT, YES, YES, YES]
                    assert causes(votes)[1].startswith(LEFT_OUT)
            with check_of_time():
                assert time.monotonic() - started < LONG / 2
    await soon(lambda: engine.unavailable() == 0)
    votes = await asker.attempt(token=None, quorum=5)
    with check_of_time():
        assert votes.verdict == GRANTED, causes(votes)
    await asker.ask(RELEASE, votes.token, quorum=5)
    await gone(valkeys)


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


@pytest.mark.timing
@pytest.mark.parametrize("fresh", [False, True], ids=["asked before", "asked in between"])
@on_loop
async def test_a_loop_that_stands_still_blames_no_node(engine_of, fresh: bool, loop_kind: str) -> None:
    """Replies that arrived while the loop was blocked count, even if it reads them after the timeout."""
    with ExitStack() as stack:
        nodes = [stack.enter_context(ScriptedNode(answer=by_name(SET=OK))) for _ in range(3)]
        engine = engine_of(*urls_of(nodes))
        asker = Asker(engine)
        await asker.attempt(quorum=3)
        for number in range(3):
            asked = asker.attempt(token=b"%d" % number, quorum=3, limit=0.2)
            if not fresh:
                await turns(1)
            time.sleep(0.3 * SLACK)
            votes = await asked
            with check_of_time():
                assert (votes.verdict, votes.yes) == (GRANTED, 3), causes(votes)
                assert engine.unavailable() == 0
                assert not engine.pending(b"%d" % number)
        with check_of_time():
            assert [len(node.peers) for node in nodes] == [1, 1, 1]


@pytest.mark.timing
@on_loop
async def test_a_loop_that_stands_still_while_it_connects_blames_no_node(engine_of, valkeys) -> None:
    engine = engine_of(*urls_of(valkeys))
    asker = Asker(engine)
    for _ in range(2):
        asked = asker.attempt(token=None, quorum=5, limit=0.2)
        time.sleep(0.3 * SLACK)
        votes = await asked
        with check_of_time():
            assert engine.unavailable() == 0
        if votes.verdict == GRANTED:
            break
    with check_of_time():
        assert votes.verdict == GRANTED, causes(votes)
    await asker.ask(RELEASE, votes.token, quorum=5)


# ---- unresponsive nodes ----


@pytest.mark.timing
@on_loop
async def test_loop_connections_send_only_deletes_to_an_unresponsive_node(engine_of) -> None:
    """This holds until the node replies to anything."""
    short = SHORT / SLACK  # both timeouts must pass before the engine replaces the connection
    go = threading.Event()
    first = [
        expect("SET"), expect("EVAL"), expect(), expect("EVAL"), wait(go), send(OK, b":1\r\n" * 3),
        serve(by_name(SET=OK, EVAL=b":0\r\n", DELIFEQ=b":0\r\n")),
    ]  # fmt: skip
    with ScriptedNode(first, answer=silent) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        assert (await asker.attempt(limit=short)).verdict == UNDECIDED
        async with Beat():
            for _ in range(10):
                votes = await asker.attempt(token=None, limit=LONG)
                assert causes(votes)[0].startswith(LEFT_OUT)
            assert causes(await asker.ask(EXISTS, limit=LONG))[0].startswith(LEFT_OUT)
            assert causes(await asker.ask(EXTEND, TOKEN, b"5000", limit=LONG))[0].startswith(LEFT_OUT)
            assert said(await asker.ask(RELEASE, b"held", limit=short)) == [FAULT]
            asker.line.undo(KEY, b"discarded")
        go.set()
        with check_of_time():
            await soon(lambda: engine.unavailable() == 0)
            assert (await asker.attempt(token=b"next")).verdict == GRANTED
            tokens = [b"SET", TOKEN, b"held", b"discarded", b"next"]
            of_first = [one for one in node.received() if one.connection == 0]
            assert [one.name for one in of_first][:2] == ["SET", "EVAL"]
            assert len(of_first) == len(tokens)
            assert all(token in one.argv for token, one in zip(tokens[1:], of_first[1:], strict=True))
        retire(asker)


@pytest.mark.timing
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
        await soon(lambda: node.received("EVAL"))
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


# ---- full send buffers ----


@pytest.mark.timing
@on_loop
async def test_a_full_send_buffer_neither_blocks_the_loop_nor_loses_a_queued_command(
    engine_of, valkey, loop_kind: str
) -> None:
    """Unanswered commands are limited: beyond the limit a request waits, and nothing of it is sent. Cancelled
    attempts are undone, and all others are answered when the server continues.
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
            hasty = await asker.attempt(b"hasty", limit=SHORT)
            with check_of_time():
                assert (causes(hasty), hasty.maybe_written) == ([f"no answer within {250 * SLACK:.0f} ms"], 0)
                assert not any(one.future.done() for one in asked)
            for one in asked[:3] + asked[-3:]:
                asker.cancel(one)
    for one in asked[3:-3]:
        with check_of_time():
            assert (await one).verdict == GRANTED
    keys = sorted(one.votes.token[:3] for one in asked[3:-3])
    await soon(lambda: sorted(raw(valkey, "KEYS", "*")) == keys)
    await soon(lambda: not any(engine.pending(one.votes.token) for one in asked))


def narrow(fd: int) -> None:
    """Shrink the send buffer of a socket."""
    with socket.socket(fileno=os.dup(fd)) as same:
        same.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)


@on_loop
async def test_a_silent_connection_is_not_used_once_its_node_answers_on_another(engine_of) -> None:
    with ScriptedNode([serve(lambda argv: None)], answer=by_name(), background=handshake) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        assert (await asker.ask(EXISTS, limit=0.2)).verdict == UNDECIDED
        await soon(lambda: not engine.unavailable())
        assert (await asker.ask(EXISTS, limit=30)).verdict == REFUSED
        asker.close()
        engine.close()
