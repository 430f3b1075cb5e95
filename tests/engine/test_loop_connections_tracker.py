"""Key trackers in an event loop. The tests of `ThreadTracker` cover what does not depend on the loop."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import pytest

from redbolt._engine import Event
from redbolt._engine.contract import KEY_CHANGED, NODE_READY, TTL_REPORTED
from redbolt._redis.commands import DELETE_RECEIPT, EXISTS
from redbolt._redis.quorum import GRANTED, OPEN, YES
from tests.support.clients import raw, urls_of
from tests.support.event_loops import (
    Asker,
    names,
    on_linux,
    on_loop,
    packets,
    soon,
    turns,
)
from tests.support.key_trackers import changed, life
from tests.support.requests import KEY, TOKEN, by_name, said
from tests.support.resp import OK, PONG, push
from tests.support.scripted import ScriptedNode
from tests.support.steps import (
    handshake,
)


def listening(**replies: Any) -> ScriptedNode:
    """A scripted server that completes handshakes, and answers commands by name."""
    subscribed = {"SUBSCRIBE": lambda argv: push("subscribe", argv[1], 1)}
    answer = by_name(**{"PTTL": b":-2\r\n", "SET": OK, "PING": PONG, **subscribed, **replies})
    return ScriptedNode(answer=answer, background=handshake)


async def armed(asker: Asker, key: bytes = KEY, node: int = 0, channel: bytes = b"") -> Event:
    """Track a key on one node, after connecting if needed, and return the event with the key's TTL."""
    for _ in range(2):
        asker.track(key, 1 << node, channel=channel)
        (event,) = await asker.host.told()
        if event[0] == TTL_REPORTED:
            return event
        assert event == (NODE_READY, node, 0, 0)
    raise AssertionError("it was READY twice")


# ---- turns of the loop ----


@on_linux
@on_loop
async def test_the_ttl_queries_of_one_turn_are_sent_in_one_packet(engine_of, loop_kind: str) -> None:
    with listening() as node:
        engine = engine_of(node.url)
        asker = Asker(engine, True)
        await armed(asker)
        before, keys = packets(node.peers[0]), (b"a", b"b", b"c")
        for key in keys:
            asker.track(key)
        assert await asker.host.told(3) == [life(engine, -2, key) for key in keys]
        assert packets(node.peers[0]) == before + 1


@on_loop
async def test_an_event_may_be_answered_by_tracking_or_closing(engine_of, valkey) -> None:
    engine = engine_of(valkey.url)
    asker = Asker(engine, True)
    await armed(asker)
    asker.host.on_event = lambda event: asker.track(b"second") if event == changed(engine) else None
    raw(valkey, "SET", KEY, "x")
    assert await asker.host.told(2) == [changed(engine), life(engine, -2, b"second")]
    asker.host.on_event = lambda event: asker.line.close()
    raw(valkey, "SET", "second", "x")
    await soon(lambda: not asker.host.heard)


@on_loop
async def test_only_the_nodes_of_the_mask_are_asked(engine_of) -> None:
    with ExitStack() as stack:
        nodes = [stack.enter_context(listening()) for _ in range(5)]
        engine = engine_of(*urls_of(nodes))
        votes = await Asker(engine).attempt(nodes=0b01010, quorum=2)
        assert said(votes) == [OPEN, YES, OPEN, YES, OPEN]
        assert (votes.verdict, votes.maybe_written) == (GRANTED, 0b01010)
        asker = Asker(engine, True)
        asker.track(nodes=0b10100)
        assert sorted(await asker.host.told(2)) == [(NODE_READY, index, 0, 0) for index in (2, 4)]
        asker.track(nodes=0b10100)
        assert sorted(await asker.host.told(2)) == [life(engine, -2, node=index) for index in (2, 4)]
        assert [len(node.peers) for node in nodes] == [0, 1, 1, 1, 1]
        assert engine.unavailable() == 0


# ---- many keys ----


@on_loop
async def test_loop_connections_report_changes_of_many_keys(engine_of, valkey, loop_kind: str) -> None:
    """All tasks of a loop share the connections. Each change is reported once."""
    engine = engine_of(valkey.url)
    asker = Asker(engine, True)
    await armed(asker)
    keys = [b"key %d" % number for number in range(300)]
    for key in keys:
        asker.track(key)
    events = await asker.host.told(len(keys))
    assert events == [life(engine, -2, key) for key in keys]
    for key in keys[:20:2]:
        raw(valkey, "SET", key, "x")
    changes = await asker.host.told(10)
    assert changes == [changed(engine, key) for key in keys[:20:2]]
    raw(valkey, "FLUSHALL")
    assert (KEY_CHANGED, 0, 0, 0) in await asker.host.told()


# ---- limits ----


@on_loop
async def test_track_raises_an_error_on_connections_without_a_key_tracker(engine_of, valkey) -> None:
    asker = Asker(engine_of(valkey.url))
    with pytest.raises((RuntimeError, ValueError), match="not opened as a key tracker"):
        asker.track()
    assert (await asker.attempt()).verdict == GRANTED
    assert asker.host.events == []


@on_loop
async def test_a_tracker_sends_no_commands(engine_of) -> None:
    with listening() as node:
        asker = Asker(engine_of(node.url), True)
        await armed(asker)
        for call in (
            asker.attempt,
            lambda: asker.ask(EXISTS),
            lambda: asker.line.undo(KEY, TOKEN),
            lambda: asker.line.post(DELETE_RECEIPT, KEY, ()),
        ):
            with pytest.raises(ValueError, match="sends no commands"):
                call()
        await armed(asker)
        assert set(names(node)) <= {"HELLO", "CLIENT", "PTTL"}


@on_loop
async def test_a_closed_loop_tracker_reports_nothing(engine_of, valkey) -> None:
    engine = engine_of(valkey.url)
    asker = Asker(engine, True)
    await armed(asker)
    asker.track(b"other")
    asker.line.close()
    await turns()
    asker.host.events.clear()
    raw(valkey, "SET", KEY, "x")
    await turns()
    with pytest.raises(RuntimeError, match="closed"):
        asker.track()
    asker.line.read(0)
    assert asker.host.events == []
