"""Loop connections with paused servers, unresponsive nodes, a blocked loop and full send buffers."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import time
from contextlib import ExitStack

import pytest

from redbolt._redis.protocol.commands import EXISTS, EXTEND, RELEASE
from redbolt._redis.protocol.quorum import FAULT, GRANTED, REFUSED, UNDECIDED, YES
from tests.redis.engine.loop_faults.helpers import LONG_TIMEOUT, LoopHeartbeat
from tests.support.clients import SLACK, raw, urls_of
from tests.support.event_loops import (
    LoopClient,
    close_client_and_engine,
    eventually_async,
    on_loop,
    run_loop_iterations,
    wait_until_keys_gone,
)
from tests.support.faults import paused
from tests.support.requests import KEY, TOKEN, by_command, causes, node_votes
from tests.support.resp import OK, PONG
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import (
    expect,
    expect_end,
    handshake,
    hang_up,
    send,
    serve,
    wait,
)
from tests.support.timing_checks import timing_check

SHORT_TIMEOUT = 0.25  # seconds: the node timeout in tests with a silent node; healthy nodes reply in time
SKIPPED_MESSAGE = "left out until it answers again"


def never_reply(argv: object) -> None:
    """An ``Answer`` that never replies."""


# ---- paused servers ----


@pytest.mark.timing
@on_loop
async def test_paused_node_delays_requests_by_at_most_one_timeout(engine_of, valkeys, loop_kind: str) -> None:
    """Requests that reach their quorum without the node do not wait; those that need all nodes wait once."""
    engine = engine_of(*urls_of(valkeys))
    client = LoopClient(engine)
    await client.ask(EXISTS, quorum=5)
    with paused(valkeys[1]):
        async with LoopHeartbeat():
            started = time.monotonic()
            for _ in range(5):
                votes = await client.attempt(token=None, limit=LONG_TIMEOUT)
                assert (votes.verdict, votes.yes) == (GRANTED, 3)
                assert (await client.ask(RELEASE, votes.token, limit=LONG_TIMEOUT)).verdict == GRANTED
            with timing_check():
                assert time.monotonic() - started < LONG_TIMEOUT / 2
            votes = await client.attempt(token=None, quorum=5, limit=SHORT_TIMEOUT)
            assert (votes.verdict, node_votes(votes)[1]) == (UNDECIDED, FAULT)
            assert causes(votes)[1] == f"no answer within {round(SHORT_TIMEOUT * SLACK * 1000)} ms"
            with timing_check():
                assert engine.unavailable() == 0b00010
            started = time.monotonic()
            for _ in range(5):
                votes = await client.attempt(token=None, quorum=5, limit=LONG_TIMEOUT)
                with timing_check():
                    assert node_votes(votes) == [YES, FAULT, YES, YES, YES]
                    assert causes(votes)[1].startswith(SKIPPED_MESSAGE)
            with timing_check():
                assert time.monotonic() - started < LONG_TIMEOUT / 2
    await eventually_async(lambda: engine.unavailable() == 0)
    votes = await client.attempt(token=None, quorum=5)
    with timing_check():
        assert votes.verdict == GRANTED, causes(votes)
    await client.ask(RELEASE, votes.token, quorum=5)
    await wait_until_keys_gone(valkeys)


@on_loop
async def test_request_timeouts_follow_the_library_clock(engine_of, clock) -> None:
    """Each request ends at its own deadline, regardless of the order in which the requests started."""
    with ScriptedNode(answer=never_reply) as node:
        client = LoopClient(engine_of(node.url))
        first, second = client.attempt(limit=100.0), client.attempt(b"other", b"other", limit=50.0)
        read = client.ask(EXISTS, limit=75.0)
        await eventually_async(lambda: len(node.received()) == 3)
        for next_to_expire in (second, read, first):
            await run_loop_iterations()
            assert not next_to_expire.future.done()
            clock(26.0 * SLACK if next_to_expire is not second else 51.0 * SLACK)
            votes = await asyncio.wait_for(next_to_expire, 5 * SLACK)
            assert (votes.verdict, node_votes(votes)) == (UNDECIDED, [FAULT])


@on_loop
async def test_setting_the_clock_back_does_not_time_out_requests(engine_of, clock) -> None:
    with ScriptedNode(answer=by_command(SET=OK)) as node:
        client = LoopClient(engine_of(node.url))
        await client.attempt()
        clock(-5.0)
        assert (await client.attempt()).verdict == GRANTED
        assert (await client.ask(RELEASE, TOKEN)).verdict == GRANTED


@pytest.mark.timing
@pytest.mark.parametrize("blocks_before_flush", [False, True], ids=["asked before", "asked in between"])
@on_loop
async def test_blocked_loop_does_not_mark_nodes_as_unresponsive(
    engine_of, blocks_before_flush: bool, loop_kind: str
) -> None:
    """Replies that arrived while the loop was blocked count, even if it reads them after the timeout."""
    with ExitStack() as stack:
        nodes = [stack.enter_context(ScriptedNode(answer=by_command(SET=OK))) for _ in range(3)]
        engine = engine_of(*urls_of(nodes))
        client = LoopClient(engine)
        await client.attempt(quorum=3)
        for number in range(3):
            request = client.attempt(token=b"%d" % number, quorum=3, limit=0.2)
            if not blocks_before_flush:
                await run_loop_iterations(1)
            time.sleep(0.3 * SLACK)
            votes = await request
            with timing_check():
                assert (votes.verdict, votes.yes) == (GRANTED, 3), causes(votes)
                assert engine.unavailable() == 0
                assert not engine.pending(b"%d" % number)
        with timing_check():
            assert [len(node.peers) for node in nodes] == [1, 1, 1]


@pytest.mark.timing
@on_loop
async def test_loop_blocked_while_connecting_does_not_mark_nodes_as_unavailable(engine_of, valkeys) -> None:
    engine = engine_of(*urls_of(valkeys))
    client = LoopClient(engine)
    for _ in range(2):
        request = client.attempt(token=None, quorum=5, limit=0.2)
        time.sleep(0.3 * SLACK)
        votes = await request
        with timing_check():
            assert engine.unavailable() == 0
        if votes.verdict == GRANTED:
            break
    with timing_check():
        assert votes.verdict == GRANTED, causes(votes)
    await client.ask(RELEASE, votes.token, quorum=5)


# ---- unresponsive nodes ----


@pytest.mark.timing
@on_loop
async def test_loop_connections_send_only_deletes_to_an_unresponsive_node(engine_of) -> None:
    """Other commands are sent again as soon as the node replies to anything."""
    short = SHORT_TIMEOUT / SLACK  # both timeouts must pass before the engine replaces the connection
    proceed = threading.Event()
    first = [
        expect("SET"), expect("EVAL"), expect(), expect("EVAL"), wait(proceed), send(OK, b":1\r\n" * 3),
        serve(by_command(SET=OK, EVAL=b":0\r\n", DELIFEQ=b":0\r\n")),
    ]  # fmt: skip
    with ScriptedNode(first, answer=never_reply) as node:
        engine = engine_of(node.url)
        client = LoopClient(engine)
        assert (await client.attempt(limit=short)).verdict == UNDECIDED
        async with LoopHeartbeat():
            for _ in range(10):
                votes = await client.attempt(token=None, limit=LONG_TIMEOUT)
                assert causes(votes)[0].startswith(SKIPPED_MESSAGE)
            assert causes(await client.ask(EXISTS, limit=LONG_TIMEOUT))[0].startswith(SKIPPED_MESSAGE)
            assert causes(await client.ask(EXTEND, TOKEN, b"5000", limit=LONG_TIMEOUT))[0].startswith(
                SKIPPED_MESSAGE
            )
            assert node_votes(await client.ask(RELEASE, b"held", limit=short)) == [FAULT]
            client.connections.undo(KEY, b"discarded")
        proceed.set()
        with timing_check():
            await eventually_async(lambda: engine.unavailable() == 0)
            assert (await client.attempt(token=b"next")).verdict == GRANTED
            tokens = [b"SET", TOKEN, b"held", b"discarded", b"next"]
            on_first_connection = [command for command in node.received() if command.connection == 0]
            assert [command.name for command in on_first_connection][:2] == ["SET", "EVAL"]
            assert len(on_first_connection) == len(tokens)
            assert all(
                token in command.argv
                for token, command in zip(tokens[1:], on_first_connection[1:], strict=True)
            )
        close_client_and_engine(client)


@pytest.mark.timing
@on_loop
async def test_loop_connections_replace_an_unresponsive_connection(engine_of, clock) -> None:
    """The loop unregisters the socket before the connection is retired. Its undos are sent on another
    connection immediately, and again after the retired connection has closed.
    """
    proceed = threading.Event()
    first = [expect("SET"), expect("EVAL"), expect_end(), wait(proceed), hang_up()]
    with ScriptedNode(first, answer=by_command(PING=PONG, SET=OK, EVAL=b":1\r\n")) as node:
        engine = engine_of(node.url)
        client = LoopClient(engine)
        request = client.attempt(limit=SHORT_TIMEOUT, lease=60)
        await eventually_async(lambda: node.received("SET"))
        fd = client.adapter.watched[0][0]
        await request
        await eventually_async(lambda: node.received("EVAL"))
        clock(1.0 * SLACK)
        await eventually_async(lambda: (0, fd, 0) in client.adapter.listen_calls)
        await eventually_async(lambda: engine.unavailable() == 0)
        assert {command.name for command in node.received() if command.connection > 0} <= {
            "PING",
            "EXISTS",
            "EVAL",
        }
        await eventually_async(lambda: len(node.received("EVAL")) == 2)
        proceed.set()
        await eventually_async(lambda: not engine.pending(TOKEN))
        assert (await client.attempt(token=b"next")).verdict == GRANTED
        of_token = [
            (command.name, command.connection) for command in node.received() if TOKEN in command.argv
        ]
        assert of_token[:3] == [("SET", 0), ("EVAL", 0), ("EVAL", of_token[2][1])]
        close_client_and_engine(client)


# ---- full send buffers ----


@pytest.mark.timing
@on_loop
async def test_a_full_send_buffer_neither_blocks_the_loop_nor_loses_a_queued_command(
    engine_of, valkey, loop_kind: str
) -> None:
    """Beyond the limit on unanswered commands, a request waits and is not even partly sent. Cancelled
    attempts are undone, and all others get replies when the server resumes.
    """
    engine = engine_of(valkey.url)
    client = LoopClient(engine)
    await client.ask(EXISTS)
    shrink_send_buffer(client.adapter.watched[0][0])
    tokens = [b"%d" % number + b"t" * 60_000 for number in range(75)]
    with paused(valkey):
        async with LoopHeartbeat():
            requests = []
            for token in tokens:
                requests.append(client.attempt(token[:3], token, limit=LONG_TIMEOUT))
                await run_loop_iterations(1)
            timed_out = await client.attempt(b"hasty", limit=SHORT_TIMEOUT)
            with timing_check():
                assert (causes(timed_out), timed_out.maybe_written) == (
                    [f"no answer within {250 * SLACK:.0f} ms"],
                    0,
                )
                assert not any(request.future.done() for request in requests)
            for request in requests[:3] + requests[-3:]:
                client.cancel(request)
    for request in requests[3:-3]:
        with timing_check():
            assert (await request).verdict == GRANTED
    keys = sorted(request.votes.token[:3] for request in requests[3:-3])
    await eventually_async(lambda: sorted(raw(valkey, "KEYS", "*")) == keys)
    await eventually_async(lambda: not any(engine.pending(request.votes.token) for request in requests))


def shrink_send_buffer(fd: int) -> None:
    """Shrink the send buffer of a socket."""
    with socket.socket(fileno=os.dup(fd)) as duplicate:
        duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)


@on_loop
async def test_a_silent_connection_is_not_used_once_its_node_answers_on_another(engine_of) -> None:
    with ScriptedNode([serve(lambda argv: None)], answer=by_command(), background=handshake) as node:
        engine = engine_of(node.url)
        client = LoopClient(engine)
        assert (await client.ask(EXISTS, limit=0.2)).verdict == UNDECIDED
        await eventually_async(lambda: not engine.unavailable())
        assert (await client.ask(EXISTS, limit=30)).verdict == REFUSED
        client.close()
        engine.close()
