"""Disconnects, invalid replies and failed connects on loop connections. None of them blocks the loop."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from contextlib import ExitStack
from typing import Any

import pytest
import redis
import redis.connection

import redbolt
from redbolt._redis.engine import engine_for
from redbolt._redis.engine.contract import MAX_REPLY
from redbolt._redis.protocol.commands import EXISTS, IS_OWNER, RELEASE
from redbolt._redis.protocol.quorum import FAULT, GRANTED, REFUSED, UNDECIDED, YES
from tests.redis.engine.loop_faults.helpers import LONG_TIMEOUT, LoopHeartbeat
from tests.support.clients import SLACK, raw
from tests.support.event_loops import (
    LoopClient,
    close_client_and_engine,
    eventually_async,
    on_loop,
    run_loop_iterations,
    wait_until_keys_gone,
)
from tests.support.processes import needs_full_backlog
from tests.support.proxy import FaultProxy
from tests.support.requests import KEY, TOKEN, by_command, causes, node_votes
from tests.support.resp import NIL, OK, PONG
from tests.support.scripted_node import ScriptedNode, full_backlog
from tests.support.steps import (
    Step,
    expect,
    half_close,
    hang_up,
    ignore_rest,
    reset,
    send,
    wait,
)
from tests.support.timing_checks import timing_check

# ---- disconnects ----


@pytest.mark.parametrize("end", [hang_up, reset, half_close], ids=lambda end: end.__name__)
@on_loop
async def test_disconnect_fails_all_pending_requests(engine_of, end: Any, loop_kind: str) -> None:
    """The requests fail immediately. The next connection starts by undoing the unanswered writes."""
    first = [expect("SET"), send(OK), *[expect()] * 3, end()]
    healthy_replies = by_command(PING=PONG, SET=OK, EVAL=b":1\r\n", EXISTS=b":1\r\n")
    with ScriptedNode(
        [*first, ignore_rest()] if end is half_close else first, answer=healthy_replies
    ) as node:
        engine = engine_of(node.url)
        client = LoopClient(engine)
        await client.attempt(b"first", b"first")
        started = time.monotonic()
        requests = [
            client.attempt(b"a", b"a", limit=LONG_TIMEOUT),
            client.ask(EXISTS, limit=LONG_TIMEOUT),
            client.ask(EXISTS),
        ]
        for one in requests:
            votes = await one
            assert (votes.verdict, node_votes(votes)) == (UNDECIDED, [FAULT])
        assert time.monotonic() - started < LONG_TIMEOUT / 2

        async def has_recovered() -> bool:
            return (await client.attempt(b"b", b"b")).verdict == GRANTED

        while not await has_recovered():
            await asyncio.sleep(0.01)
        await eventually_async(lambda: not engine.pending(b"a"))
        (undo, *_) = [one for one in node.received("EVAL") if b"a" in one.argv]
        on_next_connection = [one for one in node.received() if one.connection == undo.connection > 0]
        assert next(one for one in on_next_connection if one.name != "PING") == undo
        close_client_and_engine(client)


@on_loop
async def test_connection_closed_while_idle_is_replaced_by_the_next_request(engine_of) -> None:
    ended = threading.Event()
    with ScriptedNode([expect("SET"), send(OK), wait(ended), hang_up()], answer=by_command(SET=OK)) as node:
        client = LoopClient(engine_of(node.url))
        await client.attempt()
        ended.set()
        # Wait until the client has noticed that the server closed the connection.
        await eventually_async(lambda: not node.peers[0].open and not client.adapter.watched)
        for _ in range(3):
            assert (await client.attempt()).verdict == GRANTED
        close_client_and_engine(client)


@pytest.mark.parametrize("how", ["decided", "given up"])
@on_loop
async def test_an_unsent_delete_is_sent_when_the_node_accepts_connections_again(
    engine_of, valkey, how: str, clock
) -> None:
    """The delete is retried in the background, without any further request."""
    with FaultProxy(valkey) as proxy:
        engine = engine_of(proxy.url)
        client = LoopClient(engine)
        assert (await client.attempt()).verdict == GRANTED
        proxy.refuse()
        proxy.reset_connections()
        await eventually_async(lambda: not client.adapter.watched)
        request = client.ask(RELEASE, TOKEN)
        if how == "decided":
            assert (await request).verdict == UNDECIDED
        else:
            client.cancel(request)
        await run_loop_iterations()
        assert raw(valkey, "GET", KEY) == TOKEN
        proxy.accept()
        await wait_until_keys_gone([valkey], timeout=5)


@on_loop
async def test_cancelling_a_granted_attempt_on_a_lost_connection_leaves_a_pending_undo(
    engine_of, valkey
) -> None:
    with FaultProxy(valkey) as proxy:
        client = LoopClient(engine_of(proxy.url))
        request = client.attempt()
        await request
        proxy.refuse()
        proxy.reset_connections()
        await eventually_async(lambda: not client.adapter.watched)
        client.cancel(request)
        proxy.accept()
        await wait_until_keys_gone([valkey], timeout=5)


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
    with ScriptedNode(script, answer=by_command(PING=PONG, SET=OK)) as node:
        client = LoopClient(engine_of(node.url))
        requests = [client.attempt(b"a", b"a"), client.attempt(b"b", b"b")]
        for request in requests:
            assert (await request).verdict == UNDECIDED
        assert not client.adapter.faults
        close_client_and_engine(client)


@on_loop
async def test_an_unsolicited_reply_does_not_grant_the_next_attempt(engine_of) -> None:
    script = [expect("SET"), send(OK, OK), ignore_rest()]
    with ScriptedNode(script, answer=by_command(PING=PONG, SET=NIL)) as node:
        client = LoopClient(engine_of(node.url))
        assert (await client.attempt()).verdict == GRANTED
        votes = await client.attempt(token=b"next")
        assert votes.verdict in (REFUSED, UNDECIDED)
        close_client_and_engine(client)


@on_loop
async def test_oversized_reply_fails_the_request_without_blocking_the_loop(engine_of) -> None:
    def flood(peer: Any) -> None:
        peer.send(b"$2000000000\r\n")
        try:
            for _ in range(4 * MAX_REPLY // 65536):
                peer.send(b"x" * 65536)
        except OSError:
            pass

    with ScriptedNode(answer=by_command(GETRANGE=Step("flood", flood), PING=PONG)) as node:
        client = LoopClient(engine_of(node.url))
        async with LoopHeartbeat():
            votes = await client.ask(IS_OWNER, TOKEN, b"6")
        assert node_votes(votes) == [FAULT]
        assert "no answer" not in causes(votes)[0]
        close_client_and_engine(client)


# ---- connecting ----


@pytest.mark.timing
@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_UNIX], ids=["tcp", "unix"])
@needs_full_backlog
@on_loop
async def test_hanging_connect_fails_at_the_node_timeout(engine_of, socket_path: str, family: int) -> None:
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket(family))
        listener.bind(("127.0.0.1", 0) if family == socket.AF_INET else socket_path)
        listener.listen(0)
        full_backlog(listener, stack)
        name = listener.getsockname()
        url = f"unix://{name}" if family == socket.AF_UNIX else f"redis://{name[0]}:{name[1]}"
        client = LoopClient(engine_of(url))
        async with LoopHeartbeat(0.4):
            started = time.monotonic()
            votes = await client.attempt(limit=0.6)
            took = time.monotonic() - started
            assert took >= 0.6 * SLACK
            with timing_check():
                assert took < 1.0 * SLACK
        assert node_votes(votes) == [FAULT]
        assert causes(votes) == [f"no connection within {round(600 * SLACK)} ms"]
        assert votes.maybe_written == 0
        assert node_votes(await client.attempt(limit=LONG_TIMEOUT)) == [FAULT]
        close_client_and_engine(client)


@needs_full_backlog
@on_loop
async def test_socket_connect_timeout_applies_if_shorter_than_the_node_timeout(engine_of) -> None:
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        full_backlog(listener, stack)
        engine = engine_of(f"redis://127.0.0.1:{listener.getsockname()[1]}?socket_connect_timeout=0.1")
        client = LoopClient(engine)
        votes = await client.attempt(limit=LONG_TIMEOUT)
        assert causes(votes) == ["no connection within 100 ms"]
        close_client_and_engine(client)


@pytest.mark.parametrize("address", ["redis://127.0.0.1:1", "unix:///nowhere/at/all"])
@on_loop
async def test_a_connection_error_is_reported_without_waiting_for_the_timeout(
    engine_of, address: str, loop_kind: str
) -> None:
    client = LoopClient(engine_of(address))
    started = time.monotonic()
    for _ in range(3):
        requests = [client.attempt(limit=LONG_TIMEOUT), client.ask(RELEASE, TOKEN, limit=LONG_TIMEOUT)]
        for request in requests:
            votes = await request
            assert (node_votes(votes), votes.maybe_written) == ([FAULT], 0)
            assert causes(votes) != [""]
    assert time.monotonic() - started < LONG_TIMEOUT / 2


@on_loop
async def test_host_names_are_resolved_without_blocking_the_loop(engine_of, valkey) -> None:
    """Only one of the two host names resolves."""
    client = LoopClient(engine_of(f"redis://localhost:{valkey.port}", "redis://no-such-name.invalid:1"))
    async with LoopHeartbeat():
        votes = await client.attempt(quorum=2, limit=LONG_TIMEOUT)
    assert node_votes(votes) == [YES, FAULT]
    assert "no such name" in causes(votes)[1].lower() or "name" in causes(votes)[1].lower()
    await client.ask(RELEASE, TOKEN, quorum=1)


class SlowConnection(redis.connection.Connection):
    """A redis-py connection that waits for an event before it connects."""

    def __init__(self, gate: threading.Event, **settings: Any) -> None:
        self.gate = gate
        super().__init__(**settings)

    def connect(self) -> None:
        assert self.gate.wait(10)
        super().connect()


@pytest.mark.timing
@on_loop
async def test_a_node_becomes_available_when_a_slow_redis_client_has_connected(valkey) -> None:
    """The connection is opened in a thread. Requests that are cancelled meanwhile are not sent."""
    gate = threading.Event()
    pool = redis.ConnectionPool(
        connection_class=SlowConnection, gate=gate, host=valkey.host, port=valkey.port
    )
    engine = engine_for((redbolt.Node.from_client(redis.Redis(connection_pool=pool)),), "pure")
    client = LoopClient(engine)
    async with LoopHeartbeat():
        votes = await client.attempt(limit=0.1)
        assert node_votes(votes) == [FAULT]
        client.cancel(client.attempt(b"other"))
        gate.set()
        await eventually_async(lambda: engine.unavailable() == 0)
        while (await client.attempt(token=b"next")).verdict != GRANTED:
            await asyncio.sleep(0.01)
    assert raw(valkey, "KEYS", "*") == [KEY]
    close_client_and_engine(client)
