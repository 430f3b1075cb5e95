"""Cancelled requests on loop connections."""

from __future__ import annotations

import threading

import pytest

from redbolt._redis.protocol.commands import (
    EXISTS,
    RELEASE,
)
from redbolt._redis.protocol.quorum import GRANTED, UNDECIDED
from tests.redis.engine.loop_connections.helpers import OOM
from tests.support.clients import eventually, raw, urls_of
from tests.support.event_loops import (
    LoopClient,
    LoopRequest,
    close_client_and_engine,
    eventually_async,
    on_loop,
    received_commands,
    run,
    run_and_leave_open,
    run_loop_iterations,
    wait_until_keys_gone,
)
from tests.support.proxy import FaultProxy
from tests.support.requests import KEY, TOKEN, InBackground, attempt, by_command
from tests.support.resp import NIL, OK
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import (
    expect,
    send,
    serve,
    tell,
    wait,
)


@pytest.mark.parametrize("warm", [True, False], ids=["connected", "connecting"])
@pytest.mark.parametrize("moment", ["before the flush", "after the flush", "cancelled", "in another thread"])
@on_loop
async def test_a_cancelled_attempt_on_a_loop_leaves_no_token(
    engine_of, valkeys, warm: bool, moment: str, loop_kind: str
) -> None:
    """Cancelling leaves the request's future unchanged, and the lock can be acquired again immediately."""
    servers = list(valkeys)[:3]
    engine = engine_of(*urls_of(servers))
    client = LoopClient(engine)
    if warm:
        await client.ask(EXISTS, quorum=3)
    request = client.attempt(quorum=3)
    if moment == "after the flush":
        await run_loop_iterations(1)
    elif moment == "cancelled":
        await run_loop_iterations(2)
        request.future.cancel()
    was_done = request.future.done()
    if moment == "in another thread":
        InBackground(lambda: client.cancel(request)).result()
    else:
        client.cancel(request)
    assert request.votes.verdict == UNDECIDED
    votes = await client.attempt(token=b"next", quorum=3)
    assert (votes.verdict, votes.yes) == (GRANTED, 3)
    assert request.future.done() == was_done
    assert request.votes.verdict == UNDECIDED
    assert [raw(server, "GET", KEY) for server in servers] == [b"next"] * 3
    assert not engine.pending(TOKEN)
    client.cancel(request)
    assert (await client.ask(RELEASE, b"next", quorum=3)).deleted == 3


@on_loop
async def test_cancelling_an_attempt_sends_its_undo_without_waiting_for_the_loop(engine_of, valkey) -> None:
    """The undo needs no further iteration of the loop."""
    client = LoopClient(engine_of(valkey.url))
    await client.ask(EXISTS)
    sent, unsent, granted = client.attempt(b"sent"), client.attempt(b"unsent"), client.attempt(b"granted")
    await granted
    sent = client.attempt(b"sent again", b"2")
    await run_loop_iterations(1)
    client.cancel(granted)
    client.cancel(sent)
    last = client.attempt(b"never flushed", b"3")
    client.cancel(last)
    eventually(lambda: raw(valkey, "KEYS", "*") in ([b"sent", b"unsent"], [b"unsent", b"sent"]), 2)
    client.cancel(unsent)
    client.connections.undo(b"sent", TOKEN)
    eventually(lambda: raw(valkey, "DBSIZE") == 0, 2)


@pytest.mark.parametrize("result", ["granted", "refused", "error"])
@on_loop
async def test_cancelling_a_completed_attempt_deletes_its_token_unless_refused(
    engine_of, result: str
) -> None:
    """The attempt is cancelled twice: in its future's done callback, and again afterwards."""
    reply = {"granted": OK, "refused": NIL, "error": OOM}[result]
    with ScriptedNode(answer=by_command(SET=reply, EVAL=b":1\r\n")) as node:
        client = LoopClient(engine_of(node.url))
        for number in range(1, 4):
            request = client.attempt()
            request.future.add_done_callback(lambda _, request=request: client.cancel(request))  # type: ignore[misc]
            await request.future
            await run_loop_iterations()
            assert request.votes.verdict == UNDECIDED
            client.cancel(request)
            await client.ask(EXISTS)
            sent = [name for name in received_commands(node) if name != "EXISTS"]
            assert sent.count("SET") == number
            assert (sent[-1] == "EVAL") == (result != "refused")
        assert len(node.peers) == 1


@on_loop
async def test_cancelled_release_still_deletes_and_cancelled_read_has_no_effect(engine_of, valkey) -> None:
    """A cancelled release still deletes the key. A cancelled read has no effect."""
    engine = engine_of(valkey.url)
    client = LoopClient(engine)
    await client.attempt()
    read = client.ask(EXISTS)
    client.cancel(read)
    for flushed in (True, False):
        release = client.ask(RELEASE, TOKEN)
        await run_loop_iterations(1 if flushed else 0)
        client.cancel(release)
        assert release.votes.verdict == UNDECIDED
        votes = await client.attempt(token=b"next")
        assert votes.verdict == GRANTED
        assert not release.future.done()
        assert (await client.ask(RELEASE, b"next")).deleted == 1
        await client.attempt()
    done = client.ask(RELEASE, TOKEN)
    await done
    client.cancel(done)
    unused_votes = engine.votes()
    client.connections.cancel(unused_votes)
    assert unused_votes.verdict == UNDECIDED
    await wait_until_keys_gone([valkey])


@pytest.mark.parametrize("query", ["", "?protocol=3"], ids=["connecting", "in the handshake"])
@on_loop
async def test_attempts_cancelled_while_connecting_leave_no_keys(engine_of, valkey, query: str) -> None:
    """The proxy holds back all traffic, so the connection is not ready until after the cancellations."""
    with FaultProxy(valkey) as proxy:
        proxy.hold()
        engine = engine_of(proxy.url + query)
        client = LoopClient(engine)
        cancelled = [client.attempt(b"%d" % number, b"%d" % number, limit=10.0) for number in range(3)]
        await run_loop_iterations()
        uncancelled = client.attempt(limit=10.0)
        for request in cancelled:
            client.cancel(request)
        proxy.clear_faults()
        assert (await uncancelled).verdict == GRANTED
        await eventually_async(lambda: raw(valkey, "KEYS", "*") == [KEY])
        await eventually_async(lambda: not any(engine.pending(request.votes.token) for request in cancelled))


@on_loop
async def test_cancelled_attempt_queued_behind_a_threads_write_is_undone_in_order(engine_of) -> None:
    """The undo is sent on the thread's connection, after the thread's write."""
    arrived, proceed = threading.Event(), threading.Event()
    first = [
        expect("SET"),
        tell(arrived),
        wait(proceed),
        send(OK),
        serve(by_command(SET=NIL, EVAL=b":1\r\n")),
    ]
    with ScriptedNode(first, answer=by_command()) as node:
        engine = engine_of(node.url)
        client = LoopClient(engine)
        holder = InBackground(lambda: attempt(engine))
        await eventually_async(arrived.is_set)
        request = client.attempt()  # uses the same token as the thread's attempt
        client.cancel(request)
        proceed.set()
        holder.result()
        await eventually_async(lambda: received_commands(node).count("EVAL") >= 1)
        of_token = [
            (command.name, command.connection) for command in node.received() if TOKEN in command.argv
        ]
        assert of_token[-1] == ("EVAL", 0)
        assert {connection for _, connection in of_token} == {0}
        await eventually_async(lambda: not engine.pending(TOKEN))
        close_client_and_engine(client)


@on_loop
async def test_attempt_granted_before_a_close_is_undone_on_new_loop_connections(engine_of, valkey) -> None:
    """A loop's connections may be replaced after an attempt is granted, but before its task resumes."""
    engine = engine_of(valkey.url)
    before, after = LoopClient(engine), LoopClient(engine)
    request = before.attempt()
    assert (await request).verdict == GRANTED
    before.connections.close()
    after.cancel(request)
    assert request.votes.verdict == UNDECIDED
    await wait_until_keys_gone([valkey])


@on_loop
async def test_closing_loop_connections_does_not_mark_nodes_as_unavailable(engine_of, valkey) -> None:
    """New connections to the nodes can be opened without a backoff."""
    engine = engine_of(valkey.url)
    for iteration in range(20):
        client = LoopClient(engine)
        client.attempt()
        await run_loop_iterations(iteration % 5)
        client.connections.close()
        assert engine.unavailable() == 0


@pytest.mark.parametrize("after", ["line.close()", "loop.close()"])
def test_cancelling_after_the_loop_or_its_connections_are_closed_deletes_the_key(
    engine_of, valkey, loop_kind: str, after: str
) -> None:
    """A task may be garbage-collected after its loop is closed."""
    engine = engine_of(valkey.url)
    leftovers: list[tuple[LoopClient, LoopRequest]] = []

    async def main() -> None:
        client = LoopClient(engine)
        request = client.attempt()
        assert (await request).verdict == GRANTED
        leftovers.append((client, request))
        if after == "line.close()":
            close_client_and_engine(client)
            assert raw(valkey, "GET", KEY) == TOKEN
            client.cancel(request)

    if after == "line.close()":
        run(main, loop_kind)
    else:
        run_and_leave_open(main, loop_kind)
        ((client, request),) = leftovers
        client.cancel(request)
    eventually(lambda: not raw(valkey, "EXISTS", KEY), 2, "the attempt is undone")
    leftovers[0][0].close()
