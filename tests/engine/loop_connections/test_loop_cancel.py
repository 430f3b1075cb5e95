"""Cancelled requests on loop connections."""

from __future__ import annotations

import threading

import pytest

from redbolt._redis.commands import (
    EXISTS,
    RELEASE,
)
from redbolt._redis.quorum import GRANTED, UNDECIDED
from tests.engine.loop_connections.helpers import OOM
from tests.support.clients import eventually, raw, urls_of
from tests.support.event_loops import (
    Asked,
    Asker,
    gone,
    leave_open,
    names,
    on_loop,
    retire,
    run,
    soon,
    turns,
)
from tests.support.proxy import FaultProxy
from tests.support.requests import KEY, TOKEN, InBackground, attempt, by_name
from tests.support.resp import NIL, OK
from tests.support.scripted import ScriptedNode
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
    """The future is not changed, and the lock can be acquired at once."""
    servers = list(valkeys)[:3]
    engine = engine_of(*urls_of(servers))
    asker = Asker(engine)
    if warm:
        await asker.ask(EXISTS, quorum=3)
    asked = asker.attempt(quorum=3)
    if moment == "after the flush":
        await turns(1)
    elif moment == "cancelled":
        await turns(2)
        asked.future.cancel()
    settled = asked.future.done()
    if moment == "in another thread":
        InBackground(lambda: asker.cancel(asked)).result()
    else:
        asker.cancel(asked)
    assert asked.votes.verdict == UNDECIDED
    votes = await asker.attempt(token=b"next", quorum=3)
    assert (votes.verdict, votes.yes) == (GRANTED, 3)
    assert asked.future.done() == settled
    assert asked.votes.verdict == UNDECIDED
    assert [raw(server, "GET", KEY) for server in servers] == [b"next"] * 3
    assert not engine.pending(TOKEN)
    asker.cancel(asked)
    assert (await asker.ask(RELEASE, b"next", quorum=3)).deleted == 3


@on_loop
async def test_cancelling_an_attempt_sends_its_undo_without_waiting_for_the_loop(engine_of, valkey) -> None:
    """The undo needs no further iteration of the loop."""
    asker = Asker(engine_of(valkey.url))
    await asker.ask(EXISTS)
    sent, unsent, granted = asker.attempt(b"sent"), asker.attempt(b"unsent"), asker.attempt(b"granted")
    await granted
    sent = asker.attempt(b"sent again", b"2")
    await turns(1)
    asker.cancel(granted)
    asker.cancel(sent)
    last = asker.attempt(b"never flushed", b"3")
    asker.cancel(last)
    eventually(lambda: raw(valkey, "KEYS", "*") in ([b"sent", b"unsent"], [b"unsent", b"sent"]), 2)
    asker.cancel(unsent)
    asker.line.undo(b"sent", TOKEN)
    eventually(lambda: raw(valkey, "DBSIZE") == 0, 2)


@pytest.mark.parametrize("result", ["granted", "refused", "error"])
@on_loop
async def test_giving_up_what_has_its_result(engine_of, result: str) -> None:
    """Also in the callback of the result. The token is deleted unless the attempt was refused."""
    reply = {"granted": OK, "refused": NIL, "error": OOM}[result]
    with ScriptedNode(answer=by_name(SET=reply, EVAL=b":1\r\n")) as node:
        asker = Asker(engine_of(node.url))
        for number in range(1, 4):
            asked = asker.attempt()
            asked.future.add_done_callback(lambda _, asked=asked: asker.cancel(asked))  # type: ignore[misc]
            await asked.future
            await turns()
            assert asked.votes.verdict == UNDECIDED
            asker.cancel(asked)
            await asker.ask(EXISTS)
            sent = [name for name in names(node) if name != "EXISTS"]
            assert sent.count("SET") == number
            assert (sent[-1] == "EVAL") == (result != "refused")
        assert len(node.peers) == 1


@on_loop
async def test_giving_up_a_read_or_a_release(engine_of, valkey) -> None:
    """A cancelled release still deletes the key. A cancelled read has no effect."""
    engine = engine_of(valkey.url)
    asker = Asker(engine)
    await asker.attempt()
    read = asker.ask(EXISTS)
    asker.cancel(read)
    for flushed in (True, False):
        drop = asker.ask(RELEASE, TOKEN)
        await turns(1 if flushed else 0)
        asker.cancel(drop)
        assert drop.votes.verdict == UNDECIDED
        votes = await asker.attempt(token=b"next")
        assert votes.verdict == GRANTED
        assert not drop.future.done()
        assert (await asker.ask(RELEASE, b"next")).deleted == 1
        await asker.attempt()
    done = asker.ask(RELEASE, TOKEN)
    await done
    asker.cancel(done)
    never = engine.votes()
    asker.line.cancel(never)
    assert never.verdict == UNDECIDED
    await gone([valkey])


@pytest.mark.parametrize("query", ["", "?protocol=3"], ids=["connecting", "in the handshake"])
@on_loop
async def test_giving_up_before_there_is_a_connection(engine_of, valkey, query: str) -> None:
    """The proxy holds back all traffic for a while."""
    with FaultProxy(valkey) as proxy:
        proxy.hold()
        engine = engine_of(proxy.url + query)
        asker = Asker(engine)
        given_up = [asker.attempt(b"%d" % number, b"%d" % number, limit=10.0) for number in range(3)]
        await turns()
        kept = asker.attempt(limit=10.0)
        for one in given_up:
            asker.cancel(one)
        proxy.heal()
        assert (await kept).verdict == GRANTED
        await soon(lambda: raw(valkey, "KEYS", "*") == [KEY])
        await soon(lambda: not any(engine.pending(one.votes.token) for one in given_up))


@on_loop
async def test_giving_up_what_is_queued_behind_a_threads_write(engine_of) -> None:
    """The undo is sent on the thread's connection, after that write."""
    arrived, go = threading.Event(), threading.Event()
    first = [expect("SET"), tell(arrived), wait(go), send(OK), serve(by_name(SET=NIL, EVAL=b":1\r\n"))]
    with ScriptedNode(first, answer=by_name()) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        holder = InBackground(lambda: attempt(engine))
        await soon(arrived.is_set)
        asked = asker.attempt()  # with the same token
        asker.cancel(asked)
        go.set()
        holder.result()
        await soon(lambda: names(node).count("EVAL") >= 1)
        of_token = [(one.name, one.connection) for one in node.received() if TOKEN in one.argv]
        assert of_token[-1] == ("EVAL", 0)
        assert {connection for _, connection in of_token} == {0}
        await soon(lambda: not engine.pending(TOKEN))
        retire(asker)


@on_loop
async def test_new_loop_connections_undo_an_attempt_granted_on_closed_ones(engine_of, valkey) -> None:
    """A task may not have seen its result when its loop gets new connections."""
    engine = engine_of(valkey.url)
    before, after = Asker(engine), Asker(engine)
    asked = before.attempt()
    assert (await asked).verdict == GRANTED
    before.line.close()
    after.cancel(asked)
    assert asked.votes.verdict == UNDECIDED
    await gone([valkey])


@on_loop
async def test_closing_loop_connections_does_not_mark_nodes_as_unavailable(engine_of, valkey) -> None:
    """Other connections to them can be opened at once."""
    engine = engine_of(valkey.url)
    for turn in range(20):
        asker = Asker(engine)
        asker.attempt()
        await turns(turn % 5)
        asker.line.close()
        assert engine.unavailable() == 0


@pytest.mark.parametrize("after", ["line.close()", "loop.close()"])
def test_giving_up_after_the_end(engine_of, valkey, loop_kind: str, after: str) -> None:
    """A task may be garbage-collected after its loop is closed."""
    engine = engine_of(valkey.url)
    left: list[tuple[Asker, Asked]] = []

    async def main() -> None:
        asker = Asker(engine)
        asked = asker.attempt()
        assert (await asked).verdict == GRANTED
        left.append((asker, asked))
        if after == "line.close()":
            retire(asker)
            assert raw(valkey, "GET", KEY) == TOKEN
            asker.cancel(asked)

    if after == "line.close()":
        run(main, loop_kind)
    else:
        leave_open(main, loop_kind)
        ((asker, asked),) = left
        asker.cancel(asked)
    eventually(lambda: not raw(valkey, "EXISTS", KEY), 2, "it is taken back")
    left[0][0].close()
