"""Loop connections: batched writes, posted commands, undos, and the order of writes and replies."""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import ExitStack
from unittest.mock import ANY

import pytest

from redbolt._redis.protocol.commands import (
    ACQUIRE,
    DELETE_RECEIPT,
    EXISTS,
    EXTEND,
    HAND_OFF,
    IS_OWNER,
    RELEASE,
    Command,
)
from redbolt._redis.protocol.quorum import FAULT, GRANTED, REFUSED, UNDECIDED, YES
from redbolt.local import LocalNode, LocalNodes
from tests.redis.engine.loop_connections.helpers import (
    OOM,
    is_delete,
    nodes_with_set_replies,
)
from tests.support.clients import eventually, raw, urls_of
from tests.support.event_loops import (
    LoopClient,
    attempt_in_thread,
    close_client_and_engine,
    eventually_async,
    on_linux,
    on_loop,
    packet_count,
    received_commands,
    run_loop_iterations,
    wait_until_keys_gone,
)
from tests.support.faults import paused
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
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import (
    Step,
    bytewise,
    expect,
    ignore_rest,
    send,
    serve,
    split,
    tell,
    wait,
)
from tests.support.timing_checks import timing_check

# ---- one write per iteration of the loop, and replies in order ----


@pytest.mark.slow
@on_linux
@on_loop
async def test_requests_of_one_loop_iteration_share_one_packet_per_node(engine_of, loop_kind: str) -> None:
    with ExitStack() as stack:
        nodes = nodes_with_set_replies(stack, [OK] * 3)
        client = LoopClient(engine_of(*urls_of(nodes)))
        await client.attempt(quorum=3)
        await client.attempt(quorum=3)
        peers = [node.peers[0] for node in nodes]
        for number in range(4):
            before = [packet_count(peer) for peer in peers]
            flushes = client.adapter.flushes
            tokens = [b"%d" % number for number in range(100)]
            await asyncio.gather(*[client.attempt(token, token, quorum=3) for token in tokens])
            alone = number == 0  # earlier requests came singly, so the first one here is sent unbatched
            assert [packet_count(peer) for peer in peers] == [count + 1 + alone for count in before]
            assert client.adapter.flushes == flushes + 1
            for node in nodes:
                assert [command.argv[2] for command in node.received()[-100:]] == tokens
        assert [len(node.peers) for node in nodes] == [1, 1, 1]


@on_linux
@on_loop
async def test_requests_queued_while_connecting_are_sent_in_one_packet(engine_of) -> None:
    with ScriptedNode(answer=by_command(SET=OK)) as node:
        client = LoopClient(engine_of(node.url))
        results = await asyncio.gather(*[client.attempt(token=b"%d" % number) for number in range(50)])
        assert {votes.verdict for votes in results} == {GRANTED}
        assert [command.argv[2] for command in node.received()] == [b"%d" % number for number in range(50)]
        assert packet_count(node.peers[0]) == 1
        assert len(node.peers) == 1


@pytest.mark.slow
@pytest.mark.timing
@on_loop
async def test_thousands_of_attempts_in_one_loop_iteration_are_all_granted(engine_of, valkey) -> None:
    """A busy service may send such a burst. No request fails because of too many unanswered commands."""
    client = LoopClient(engine_of(valkey.url))
    requests = [client.attempt(b"%d" % number, None, lease=60.0, limit=20.0) for number in range(3200)]
    results = await asyncio.gather(*requests)
    with timing_check():
        assert {(votes.verdict, causes(votes)[0]) for votes in results} == {(GRANTED, "")}


@on_loop
async def test_burst_beyond_the_backlog_limit_is_queued_and_sent_in_order(engine_of, valkey) -> None:
    """An undo is exempt from the backlog limit, but must not overtake the queued attempt that it undoes."""
    client = LoopClient(engine_of(valkey.url))
    await client.attempt(b"first")
    tokens = [b"%03d" % number + b"t" * 60_000 for number in range(200)]
    requests = [client.attempt(token[:3], token, lease=60.0, limit=20.0) for token in tokens]
    second = client.attempt(b"199", b"late", lease=60.0, limit=20.0)
    undone = client.attempt(b"undone", b"token", lease=60.0, limit=20.0)
    client.connections.undo(b"undone", b"token")
    assert {votes.verdict for votes in await asyncio.gather(*requests, undone)} == {GRANTED}
    assert (await second).no == 1
    await eventually_async(lambda: not raw(valkey, "EXISTS", "undone"))


@on_loop
async def test_timeout_of_a_queued_request_restarts_with_each_reply(engine_of, clock) -> None:
    """The last request has a 15 s timeout, and survives waiting behind two replies that take 10 s each."""
    gates = [threading.Event(), threading.Event()]
    script = [expect("SET"), send(OK)]
    for gate in gates:
        script += [Step("wait", lambda peer, gate=gate: gate.wait(30)), expect("SET"), send(OK)]
    with ScriptedNode([*script, serve(by_command(SET=OK))]) as node:
        client = LoopClient(engine_of(node.url))
        await client.attempt()
        tokens = [b"%03d" % number + b"t" * 60_000 for number in range(50)]
        requests = [client.attempt(token[:3], token, lease=600.0, limit=300.0) for token in tokens]
        last = client.attempt(b"last", None, lease=600.0, limit=15.0)
        for gate, request in zip(gates, requests, strict=False):
            clock(10)
            await run_loop_iterations(3)
            gate.set()
            await request
        assert (await last).verdict == GRANTED
        await asyncio.gather(*requests)
        client.close()


@on_loop
async def test_consecutive_requests_share_timers(engine_of) -> None:
    """Consecutive requests mostly have the same timeout, so not every request sets a timer."""
    with ScriptedNode(answer=by_command(SET=OK)) as node:
        client = LoopClient(engine_of(node.url))
        for _ in range(50):
            await client.attempt(limit=20.0)
        assert len(client.adapter.timer_deadlines) < 25


@on_loop
async def test_replies_split_at_any_byte_are_parsed(engine_of) -> None:
    blob = OK + NIL + OOM + b":1\r\n" + b"$5\r\ntoken\r\n"
    split_sends: list[Step] = [split(blob, offset, pause=0.001) for offset in range(1, len(blob))]
    split_sends.append(bytewise(blob, pause=0.001))
    command_names = ["SET", "SET", "SET", "EXISTS", "GETRANGE"]
    script = [expect("EXISTS"), send(b":0\r\n")]
    for split_send in split_sends:
        # The EVAL is the undo of the attempt that got the OOM error.
        script += [*map(expect, command_names), split_send, expect("EVAL"), send(b":0\r\n")]
    with ScriptedNode([*script, ignore_rest()]) as node:
        client = LoopClient(engine_of(node.url))
        await client.ask(EXISTS)
        for _ in split_sends:
            requests = [client.attempt() for _ in range(3)] + [
                client.ask(EXISTS),
                client.ask(IS_OWNER, TOKEN, b"5"),
            ]
            results = [(await request).verdict for request in requests]
            assert results == [GRANTED, REFUSED, UNDECIDED, GRANTED, GRANTED]
            await asyncio.to_thread(lambda: None)
        close_client_and_engine(client)


# ---- posted commands and undos ----


@on_linux
@on_loop
async def test_fire_and_forget_command_shares_a_packet_with_the_next_command(engine_of) -> None:
    with ScriptedNode(answer=by_command(SET=OK, DEL=b":1\r\n")) as node:
        client = LoopClient(engine_of(node.url))
        await client.attempt()
        together = 0
        for number in range(10):
            before = packet_count(node.peers[0])
            client.connections.post(DELETE_RECEIPT, b"latch %d" % number, ())
            await run_loop_iterations()
            assert (await client.attempt()).verdict == GRANTED
            # A slow machine may send the DEL separately.
            together += packet_count(node.peers[0]) == before + 1
        assert together > 0
        assert received_commands(node) == ["SET"] + ["DEL", "SET"] * 10


@on_loop
async def test_fire_and_forget_command_is_sent_after_a_delay_if_no_command_follows(engine_of) -> None:
    with ScriptedNode(answer=by_command(SET=OK)) as node:
        client = LoopClient(engine_of(node.url))
        await client.attempt()
        started = time.monotonic()
        client.connections.post(DELETE_RECEIPT, b"latch", ())
        client.connections.post(DELETE_RECEIPT, b"other", (), 0)
        await eventually_async(lambda: node.received("DEL"))
        assert node.received("DEL")[0].at - started > 0.03
        assert (await client.attempt()).verdict == GRANTED
        assert received_commands(node) == ["SET", "DEL", "SET"]


@on_loop
async def test_fire_and_forget_write_is_sent_without_delay(engine_of, valkey, clock) -> None:
    clock(3600)
    client = LoopClient(engine_of(valkey.url))
    await client.attempt(b"first", b"first")
    await run_loop_iterations()
    client.connections.post(ACQUIRE, KEY, (TOKEN, b"60000"))
    clock(-3600)  # a delayed command would now wait for an hour
    await eventually_async(lambda: raw(valkey, "GET", KEY) == TOKEN)


@on_loop
async def test_fire_and_forget_write_is_executed_before_a_later_delete(engine_of, valkey) -> None:
    engine = engine_of(valkey.url)
    client = LoopClient(engine)
    await client.ask(EXISTS)
    client.connections.post(ACQUIRE, KEY, (TOKEN, b"10000"))
    assert engine.pending(TOKEN)
    await eventually_async(lambda: raw(valkey, "GET", KEY) == TOKEN)
    assert (await client.attempt(token=b"another")).verdict == REFUSED
    client.connections.post(ACQUIRE, b"other", (b"mine", b"10000"))
    assert (await client.ask(RELEASE, b"mine", key=b"other")).deleted == 1


@pytest.mark.parametrize("where", ["here", "in another thread"])
@on_loop
async def test_an_undo_is_sent_without_waiting_for_the_loop(engine_of, valkey, where: str) -> None:
    """The loop may not run again, and a finalizer may run in any thread."""
    client = LoopClient(engine_of(valkey.url))
    votes = await client.attempt(token=None)
    if where == "here":
        client.connections.undo(KEY, votes.token)
    else:
        InBackground(lambda: client.connections.undo(KEY, votes.token)).result()
    eventually(lambda: not raw(valkey, "EXISTS", KEY), 2)  # the loop does not run meanwhile
    assert (await client.attempt(token=b"next")).verdict == GRANTED


# ---- order of the writes for a token ----


@pytest.mark.parametrize("command", [RELEASE, EXTEND], ids=lambda command: command.name)
@on_loop
async def test_loop_write_is_queued_behind_an_unanswered_write_of_a_thread(
    engine_of, command: Command
) -> None:
    """The write is sent on the thread's connection, and the caller does not wait for its reply."""
    arrived, proceed = threading.Event(), threading.Event()
    first = [expect("SET"), tell(arrived), wait(proceed), send(OK), serve(by_command(EVAL=b":1\r\n"))]
    with ScriptedNode(first, answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        client = LoopClient(engine)
        holder = InBackground(lambda: attempt(engine))
        await eventually_async(arrived.is_set)
        votes = await client.ask(command, *((TOKEN,) if command is RELEASE else (TOKEN, b"5000")))
        assert node_votes(votes) == [FAULT]
        assert causes(votes)[0].startswith("queued behind")
        assert votes.maybe_written == 1
        assert (await client.attempt(token=b"another")).verdict == GRANTED
        assert engine.pending(TOKEN)
        proceed.set()
        await eventually_async(lambda: len(node.received()) == 3)
        assert node_votes(holder.result()) == [YES]
        of_token = [
            (received.name, received.connection) for received in node.received() if TOKEN in received.argv
        ]
        assert of_token == [("SET", 0), ("EVAL", 0)]
        await eventually_async(lambda: not engine.pending(TOKEN))
        close_client_and_engine(client)


@on_loop
async def test_a_threads_release_is_queued_behind_an_unanswered_write_of_the_loop(engine_of) -> None:
    arrived, proceed = threading.Event(), threading.Event()
    first = [
        expect("SET"), tell(arrived), expect(is_delete), wait(proceed), send(OK, b":1\r\n"),
        serve(by_command(SET=NIL)),
    ]  # fmt: skip
    with ScriptedNode(first, answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        client = LoopClient(engine)
        request = client.attempt()
        await eventually_async(arrived.is_set)
        votes = await asyncio.to_thread(send_request, engine, RELEASE, TOKEN)
        assert (node_votes(votes), votes.deleted) == ([FAULT], 0)
        assert causes(votes)[0].startswith("queued behind")
        other = await asyncio.to_thread(attempt_in_thread, engine, token=b"another")
        assert other.verdict == GRANTED
        await eventually_async(lambda: len(node.received()) == 3)
        proceed.set()
        assert (await request).verdict == GRANTED
        await eventually_async(lambda: not engine.pending(TOKEN))
        of_token = [
            (command.name, command.connection) for command in node.received() if TOKEN in command.argv
        ]
        assert of_token == [("SET", 0), ("EVAL", 0)]
        assert (await client.attempt(token=b"next")).verdict == REFUSED
        close_client_and_engine(client)


@on_loop
async def test_hand_off_is_queued_behind_unanswered_writes_of_the_old_token(engine_of) -> None:
    """The hand-off is queued behind a thread's unanswered attempt, and the undo behind the hand-off."""
    arrived, proceed = threading.Event(), threading.Event()
    first = [expect("SET"), tell(arrived), wait(proceed), send(OK), serve(by_command(SET=OK, EVAL=b":1\r\n"))]
    with ScriptedNode(first, answer=by_command()) as node:
        engine = engine_of(node.url)
        client = LoopClient(engine)
        holder = InBackground(lambda: attempt(engine))
        await eventually_async(arrived.is_set)
        votes = await client.attempt(token=b"new", command=HAND_OFF, extra=(TOKEN,))
        assert (votes.verdict, node_votes(votes), votes.maybe_written) == (UNDECIDED, [FAULT], 1)
        assert causes(votes)[0].startswith("queued behind")
        proceed.set()
        holder.result()
        await eventually_async(
            lambda: (
                [command.name for command in node.received() if b"new" in command.argv] == ["EVAL", "EVAL"]
            )
        )
        assert {command.connection for command in node.received() if b"new" in command.argv} == {0}
        await eventually_async(lambda: not engine.pending(b"new"))
        close_client_and_engine(client)


@on_loop
async def test_extend_does_not_fall_back_to_another_variant_after_a_hand_off(engine_of) -> None:
    """The node rejects the first variant of an extension after the hand-off. The next variant is not sent."""
    proceed = threading.Event()
    first = [
        expect(["SET", ANY, TOKEN, "NX", "PX", ANY]), send(OK),
        expect(["SET", ANY, TOKEN, "IFEQ", TOKEN, "PX", ANY]),
        wait(proceed), send(error("ERR syntax error")),
        serve(by_command(SET=OK, EVALSHA=b":1\r\n", EVAL=b":1\r\n")),
    ]  # fmt: skip
    with ScriptedNode([serve(by_command())], first, answer=by_command()) as node:
        engine = warmed_up(engine_of(node.url), EXTEND)
        client = LoopClient(engine)
        assert (await client.attempt()).verdict == GRANTED
        extending = client.ask(EXTEND, TOKEN, b"10000")
        await eventually_async(lambda: len(node.received()) == 2)
        client.cancel(extending)
        hand_off = client.attempt(token=b"new", command=HAND_OFF, extra=(TOKEN,))
        proceed.set()
        await hand_off
        await eventually_async(lambda: not engine.pending(b"new") and not engine.pending(TOKEN))
        extensions = [
            command
            for command in node.received()
            if command.argv[-1] == b"10000" and b"new" not in command.argv
        ]
        assert len(extensions) == 2, "expected the extension to be sent twice, in the requested variant"
        close_client_and_engine(client)


@pytest.mark.timing
@on_loop
async def test_an_undo_succeeds_even_if_the_server_has_closed_the_idle_connection(
    engine_of, valkey: LocalNode
) -> None:
    """The loop has no connection yet, and the server has closed the threads' idle connection."""
    engine = engine_of(valkey.url)
    assert attempt_in_thread(engine).verdict == GRANTED
    for _ in range(5):
        raw(valkey, "CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        raw(valkey, "SET", KEY, TOKEN)
        client = LoopClient(engine)
        client.connections.undo(KEY, TOKEN)
        with timing_check():
            await eventually_async(lambda: not raw(valkey, "EXISTS", KEY), 0.5)
            assert attempt_in_thread(engine, key=b"other").verdict != UNDECIDED


@pytest.mark.timing
@on_loop
async def test_a_loop_and_threads_undo_each_others_attempts_in_order(engine_of, valkeys: LocalNodes) -> None:
    """While servers are paused, the loop and threads undo each other's attempts. No key remains."""
    servers = list(valkeys)[:3]
    engine = engine_of(*urls_of(servers))
    client = LoopClient(engine)
    await client.attempt(b"warm up", quorum=3)
    await client.ask(RELEASE, TOKEN, key=b"warm up", quorum=3)
    tokens = [b"%d" % number for number in range(40)]
    with paused(*servers[:2]):
        requests = [client.attempt(token, token, limit=10.0) for token in tokens[::2]]
        threads = [
            InBackground(lambda token=token: attempt_in_thread(engine, key=token, token=token, limit=0.05))  # type: ignore[misc]
            for token in tokens[1::2]
        ]
        await run_loop_iterations()
        for token in tokens[1::2]:
            client.connections.undo(token, token)
        for token in tokens[::2]:
            engine.undo(token, token)
        for thread in threads:
            assert (await asyncio.to_thread(thread.result)).verdict == UNDECIDED
        for request in requests:
            client.cancel(request)
    await wait_until_keys_gone(servers)
    await eventually_async(lambda: not any(map(engine.pending, tokens)))
