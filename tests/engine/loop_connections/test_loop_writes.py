"""Loop connections: batched writes, posted commands, undos, and the order of writes and replies."""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import ExitStack
from unittest.mock import ANY

import pytest

from redbolt._redis.commands import (
    ACQUIRE,
    DELETE_RECEIPT,
    EXISTS,
    EXTEND,
    HAND_OFF,
    IS_OWNER,
    RELEASE,
    Command,
)
from redbolt._redis.quorum import FAULT, GRANTED, REFUSED, UNDECIDED, YES
from redbolt.local import LocalNode, LocalNodes
from tests.engine.loop_connections.helpers import (
    OOM,
    is_delete,
    nodes_saying,
)
from tests.support.clients import eventually, raw, urls_of
from tests.support.event_loops import (
    Asker,
    gone,
    names,
    on_linux,
    on_loop,
    packets,
    retire,
    soon,
    thread_try,
    turns,
)
from tests.support.faults import paused
from tests.support.requests import KEY, TOKEN, InBackground, ask, attempt, by_name, causes, said, warmed_up
from tests.support.resp import NIL, OK, error
from tests.support.scripted import ScriptedNode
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
from tests.support.time_checks import check_of_time

# ---- one write per iteration of the loop, and replies in order ----


@pytest.mark.slow
@on_linux
@on_loop
async def test_what_is_asked_in_one_turn_is_one_packet_for_each_node(engine_of, loop_kind: str) -> None:
    with ExitStack() as stack:
        nodes = nodes_saying(stack, [OK] * 3)
        asker = Asker(engine_of(*urls_of(nodes)))
        await asker.attempt(quorum=3)
        await asker.attempt(quorum=3)
        peers = [node.peers[0] for node in nodes]
        for number in range(4):
            before = [packets(peer) for peer in peers]
            flushes = asker.host.flushes
            tokens = [b"%d" % number for number in range(100)]
            await asyncio.gather(*[asker.attempt(token, token, quorum=3) for token in tokens])
            alone = number == 0  # requests came one at a time before, so the first of these is sent at once
            assert [packets(peer) for peer in peers] == [count + 1 + alone for count in before]
            assert asker.host.flushes == flushes + 1
            for node in nodes:
                assert [one.argv[2] for one in node.received()[-100:]] == tokens
        assert [len(node.peers) for node in nodes] == [1, 1, 1]


@on_linux
@on_loop
async def test_what_waits_for_a_connection_is_one_packet(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK)) as node:
        asker = Asker(engine_of(node.url))
        found = await asyncio.gather(*[asker.attempt(token=b"%d" % number) for number in range(50)])
        assert {votes.verdict for votes in found} == {GRANTED}
        assert [one.argv[2] for one in node.received()] == [b"%d" % number for number in range(50)]
        assert packets(node.peers[0]) == 1
        assert len(node.peers) == 1


@pytest.mark.slow
@pytest.mark.timing
@on_loop
async def test_thousands_of_tasks_may_ask_in_one_turn(engine_of, valkey) -> None:
    """A busy service may do this. No request fails because of too many unanswered commands."""
    asker = Asker(engine_of(valkey.url))
    asked = [asker.attempt(b"%d" % number, None, lease=60.0, limit=20.0) for number in range(3200)]
    found = await asyncio.gather(*asked)
    with check_of_time():
        assert {(votes.verdict, causes(votes)[0]) for votes in found} == {(GRANTED, "")}


@on_loop
async def test_a_burst_waits_for_room(engine_of, valkey) -> None:
    """Commands stay in their order, also an undo, which does not wait."""
    asker = Asker(engine_of(valkey.url))
    await asker.attempt(b"first")
    tokens = [b"%03d" % number + b"t" * 60_000 for number in range(200)]
    asked = [asker.attempt(token[:3], token, lease=60.0, limit=20.0) for token in tokens]
    second = asker.attempt(b"199", b"late", lease=60.0, limit=20.0)
    undone = asker.attempt(b"undone", b"token", lease=60.0, limit=20.0)
    asker.line.undo(b"undone", b"token")
    assert {votes.verdict for votes in await asyncio.gather(*asked, undone)} == {GRANTED}
    assert (await second).no == 1
    await soon(lambda: not raw(valkey, "EXISTS", "undone"))


@on_loop
async def test_the_time_limit_of_a_request_that_waits_begins_again_with_replies(engine_of, clock) -> None:
    """The node takes 10 seconds for each of two commands that fill the connection."""
    gates = [threading.Event(), threading.Event()]
    script = [expect("SET"), send(OK)]
    for gate in gates:
        script += [Step("wait", lambda peer, gate=gate: gate.wait(30)), expect("SET"), send(OK)]
    with ScriptedNode([*script, serve(by_name(SET=OK))]) as node:
        asker = Asker(engine_of(node.url))
        await asker.attempt()
        tokens = [b"%03d" % number + b"t" * 60_000 for number in range(50)]
        asked = [asker.attempt(token[:3], token, lease=600.0, limit=300.0) for token in tokens]
        last = asker.attempt(b"last", None, lease=600.0, limit=15.0)
        for gate, one in zip(gates, asked, strict=False):
            clock(10)
            await turns(3)
            gate.set()
            await one
        assert (await last).verdict == GRANTED
        await asyncio.gather(*asked)
        asker.close()


@on_loop
async def test_timers_cost_little(engine_of) -> None:
    """Consecutive requests mostly have the same timeout, so not every request sets a timer."""
    with ScriptedNode(answer=by_name(SET=OK)) as node:
        asker = Asker(engine_of(node.url))
        for _ in range(50):
            await asker.attempt(limit=20.0)
        assert len(asker.host.looks) < 25


@on_loop
async def test_replies_may_be_split_anywhere(engine_of) -> None:
    blob = OK + NIL + OOM + b":1\r\n" + b"$5\r\ntoken\r\n"
    cuts: list[Step] = [split(blob, cut, pause=0.001) for cut in range(1, len(blob))]
    cuts.append(bytewise(blob, pause=0.001))
    asks = ["SET", "SET", "SET", "EXISTS", "GETRANGE"]
    script = [expect("EXISTS"), send(b":0\r\n")]
    for cut in cuts:
        script += [*map(expect, asks), cut, expect("EVAL"), send(b":0\r\n")]  # undoes the failed attempt
    with ScriptedNode([*script, ignore_rest()]) as node:
        asker = Asker(engine_of(node.url))
        await asker.ask(EXISTS)
        for _ in cuts:
            asked = [asker.attempt() for _ in range(3)] + [
                asker.ask(EXISTS),
                asker.ask(IS_OWNER, TOKEN, b"5"),
            ]
            found = [(await one).verdict for one in asked]
            assert found == [GRANTED, REFUSED, UNDECIDED, GRANTED, GRANTED]
            await asyncio.to_thread(lambda: None)
        retire(asker)


# ---- posted commands and undos ----


@on_linux
@on_loop
async def test_a_post_goes_along_with_the_next_command_in_one_packet(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK, DEL=b":1\r\n")) as node:
        asker = Asker(engine_of(node.url))
        await asker.attempt()
        together = 0
        for number in range(10):
            before = packets(node.peers[0])
            asker.line.post(DELETE_RECEIPT, b"latch %d" % number, ())
            await turns()
            assert (await asker.attempt()).verdict == GRANTED
            together += packets(node.peers[0]) == before + 1  # a slow machine may send it alone
        assert together > 0
        assert names(node) == ["SET"] + ["DEL", "SET"] * 10


@on_loop
async def test_a_post_goes_alone_when_nothing_comes(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK)) as node:
        asker = Asker(engine_of(node.url))
        await asker.attempt()
        started = time.monotonic()
        asker.line.post(DELETE_RECEIPT, b"latch", ())
        asker.line.post(DELETE_RECEIPT, b"other", (), 0)
        await soon(lambda: node.received("DEL"))
        assert node.received("DEL")[0].at - started > 0.03
        assert (await asker.attempt()).verdict == GRANTED
        assert names(node) == ["SET", "DEL", "SET"]


@on_loop
async def test_posted_write_is_sent_without_delay(engine_of, valkey, clock) -> None:
    clock(3600)
    asker = Asker(engine_of(valkey.url))
    await asker.attempt(b"first", b"first")
    await turns()
    asker.line.post(ACQUIRE, KEY, (TOKEN, b"60000"))
    clock(-3600)  # a delayed command would now wait for an hour
    await soon(lambda: raw(valkey, "GET", KEY) == TOKEN)


@on_loop
async def test_a_posted_write_is_executed_and_a_delete_follows_it(engine_of, valkey) -> None:
    engine = engine_of(valkey.url)
    asker = Asker(engine)
    await asker.ask(EXISTS)
    asker.line.post(ACQUIRE, KEY, (TOKEN, b"10000"))
    assert engine.pending(TOKEN)
    await soon(lambda: raw(valkey, "GET", KEY) == TOKEN)
    assert (await asker.attempt(token=b"another")).verdict == REFUSED
    asker.line.post(ACQUIRE, b"other", (b"mine", b"10000"))
    assert (await asker.ask(RELEASE, b"mine", key=b"other")).deleted == 1


@pytest.mark.parametrize("where", ["here", "in another thread"])
@on_loop
async def test_an_undo_is_sent_without_waiting_for_the_loop(engine_of, valkey, where: str) -> None:
    """The loop may not run again, and a finalizer may run in any thread."""
    asker = Asker(engine_of(valkey.url))
    votes = await asker.attempt(token=None)
    if where == "here":
        asker.line.undo(KEY, votes.token)
    else:
        InBackground(lambda: asker.line.undo(KEY, votes.token)).result()
    eventually(lambda: not raw(valkey, "EXISTS", KEY), 2)  # the loop does not run meanwhile
    assert (await asker.attempt(token=b"next")).verdict == GRANTED


# ---- order of the writes for a token ----


@pytest.mark.parametrize("command", [RELEASE, EXTEND], ids=lambda command: command.name)
@on_loop
async def test_a_write_follows_an_unanswered_one_of_a_thread(engine_of, command: Command) -> None:
    """The write is sent on the thread's connection, and the caller does not wait for its reply."""
    arrived, go = threading.Event(), threading.Event()
    first = [expect("SET"), tell(arrived), wait(go), send(OK), serve(by_name(EVAL=b":1\r\n"))]
    with ScriptedNode(first, answer=by_name(SET=OK)) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        holder = InBackground(lambda: attempt(engine))
        await soon(arrived.is_set)
        votes = await asker.ask(command, *((TOKEN,) if command is RELEASE else (TOKEN, b"5000")))
        assert said(votes) == [FAULT]
        assert causes(votes)[0].startswith("queued behind")
        assert votes.maybe_written == 1
        assert (await asker.attempt(token=b"another")).verdict == GRANTED
        assert engine.pending(TOKEN)
        go.set()
        await soon(lambda: len(node.received()) == 3)
        assert said(holder.result()) == [YES]
        of_token = [(one.name, one.connection) for one in node.received() if TOKEN in one.argv]
        assert of_token == [("SET", 0), ("EVAL", 0)]
        await soon(lambda: not engine.pending(TOKEN))
        retire(asker)


@on_loop
async def test_a_threads_release_is_queued_behind_an_unanswered_write_of_the_loop(engine_of) -> None:
    arrived, go = threading.Event(), threading.Event()
    first = [
        expect("SET"), tell(arrived), expect(is_delete), wait(go), send(OK, b":1\r\n"),
        serve(by_name(SET=NIL)),
    ]  # fmt: skip
    with ScriptedNode(first, answer=by_name(SET=OK)) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        asked = asker.attempt()
        await soon(arrived.is_set)
        votes = await asyncio.to_thread(ask, engine, RELEASE, TOKEN)
        assert (said(votes), votes.deleted) == ([FAULT], 0)
        assert causes(votes)[0].startswith("queued behind")
        other = await asyncio.to_thread(thread_try, engine, token=b"another")
        assert other.verdict == GRANTED
        await soon(lambda: len(node.received()) == 3)
        go.set()
        assert (await asked).verdict == GRANTED
        await soon(lambda: not engine.pending(TOKEN))
        of_token = [(one.name, one.connection) for one in node.received() if TOKEN in one.argv]
        assert of_token == [("SET", 0), ("EVAL", 0)]
        assert (await asker.attempt(token=b"next")).verdict == REFUSED
        retire(asker)


@on_loop
async def test_a_swap_follows_what_is_unanswered_of_the_token_it_replaces(engine_of) -> None:
    """The hand-off is queued behind a thread's unanswered attempt, and the undo behind the hand-off."""
    arrived, go = threading.Event(), threading.Event()
    first = [expect("SET"), tell(arrived), wait(go), send(OK), serve(by_name(SET=OK, EVAL=b":1\r\n"))]
    with ScriptedNode(first, answer=by_name()) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        holder = InBackground(lambda: attempt(engine))
        await soon(arrived.is_set)
        votes = await asker.attempt(token=b"new", command=HAND_OFF, extra=(TOKEN,))
        assert (votes.verdict, said(votes), votes.maybe_written) == (UNDECIDED, [FAULT], 1)
        assert causes(votes)[0].startswith("queued behind")
        go.set()
        holder.result()
        await soon(lambda: [one.name for one in node.received() if b"new" in one.argv] == ["EVAL", "EVAL"])
        assert {one.connection for one in node.received() if b"new" in one.argv} == {0}
        await soon(lambda: not engine.pending(b"new"))
        retire(asker)


@on_loop
async def test_what_was_replaced_is_not_extended_late(engine_of) -> None:
    """The node rejects the first variant of an extension after the hand-off. The next variant is not sent."""
    go = threading.Event()
    first = [
        expect(["SET", ANY, TOKEN, "NX", "PX", ANY]), send(OK),
        expect(["SET", ANY, TOKEN, "IFEQ", TOKEN, "PX", ANY]),
        wait(go), send(error("ERR syntax error")), serve(by_name(SET=OK, EVALSHA=b":1\r\n", EVAL=b":1\r\n")),
    ]  # fmt: skip
    with ScriptedNode([serve(by_name())], first, answer=by_name()) as node:
        engine = warmed_up(engine_of(node.url), EXTEND)
        asker = Asker(engine)
        assert (await asker.attempt()).verdict == GRANTED
        extending = asker.ask(EXTEND, TOKEN, b"10000")
        await soon(lambda: len(node.received()) == 2)
        asker.cancel(extending)
        swapping = asker.attempt(token=b"new", command=HAND_OFF, extra=(TOKEN,))
        go.set()
        await swapping
        await soon(lambda: not engine.pending(b"new") and not engine.pending(TOKEN))
        extensions = [one for one in node.received() if one.argv[-1] == b"10000" and b"new" not in one.argv]
        assert len(extensions) == 2, "the first try, and the extension as it was asked for"
        retire(asker)


@pytest.mark.timing
@on_loop
async def test_an_undo_succeeds_even_if_the_server_has_closed_the_idle_connection(
    engine_of, valkey: LocalNode
) -> None:
    """The loop has no connection, and the server has closed the idle one that threads have used."""
    engine = engine_of(valkey.url)
    assert thread_try(engine).verdict == GRANTED
    for _ in range(5):
        raw(valkey, "CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        raw(valkey, "SET", KEY, TOKEN)
        asker = Asker(engine)
        asker.line.undo(KEY, TOKEN)
        with check_of_time():
            await soon(lambda: not raw(valkey, "EXISTS", KEY), 0.5)
            assert thread_try(engine, key=b"other").verdict != UNDECIDED


@pytest.mark.timing
@on_loop
async def test_a_loop_and_threads_undo_each_others_attempts_in_order(engine_of, valkeys: LocalNodes) -> None:
    """While servers are paused, the loop and threads undo each other's attempts. No key remains."""
    servers = list(valkeys)[:3]
    engine = engine_of(*urls_of(servers))
    asker = Asker(engine)
    await asker.attempt(b"warm up", quorum=3)
    await asker.ask(RELEASE, TOKEN, key=b"warm up", quorum=3)
    tokens = [b"%d" % number for number in range(40)]
    with paused(*servers[:2]):
        asked = [asker.attempt(token, token, limit=10.0) for token in tokens[::2]]
        threads = [
            InBackground(lambda token=token: thread_try(engine, key=token, token=token, limit=0.05))  # type: ignore[misc]
            for token in tokens[1::2]
        ]
        await turns()
        for token in tokens[1::2]:
            asker.line.undo(token, token)
        for token in tokens[::2]:
            engine.undo(token, token)
        for thread in threads:
            assert (await asyncio.to_thread(thread.result)).verdict == UNDECIDED
        for one in asked:
            asker.cancel(one)
    await gone(servers)
    await soon(lambda: not any(map(engine.pending, tokens)))
