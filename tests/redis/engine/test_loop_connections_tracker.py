"""Key trackers in an event loop. The tests of `ThreadTracker` cover what does not depend on the loop."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import pytest

from redbolt._redis.engine import Event
from redbolt._redis.engine.contract import KEY_CHANGED, NODE_READY, TTL_REPORTED
from redbolt._redis.protocol.commands import DELETE_RECEIPT, EXISTS
from redbolt._redis.protocol.quorum import GRANTED, OPEN, YES
from tests.support.clients import raw, urls_of
from tests.support.event_loops import (
    LoopClient,
    eventually_async,
    on_linux,
    on_loop,
    packet_count,
    received_commands,
    run_loop_iterations,
)
from tests.support.key_trackers import key_changed_event, ttl_event
from tests.support.requests import KEY, TOKEN, by_command, node_votes
from tests.support.resp import OK, PONG, push
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import (
    handshake,
)


def scripted_tracking_node(**replies: Any) -> ScriptedNode:
    """A scripted server that completes handshakes, and answers commands by name."""
    subscribed = {"SUBSCRIBE": lambda argv: push("subscribe", argv[1], 1)}
    answer = by_command(**{"PTTL": b":-2\r\n", "SET": OK, "PING": PONG, **subscribed, **replies})
    return ScriptedNode(answer=answer, background=handshake)


async def track_key(client: LoopClient, key: bytes = KEY, node: int = 0, channel: bytes = b"") -> Event:
    """Track a key on one node, after connecting if needed, and return the event with the key's TTL."""
    for _ in range(2):
        client.track(key, 1 << node, channel=channel)
        (event,) = await client.adapter.wait_for_events()
        if event[0] == TTL_REPORTED:
            return event
        assert event == (NODE_READY, node, 0, 0)
    raise AssertionError("the tracker reported NODE_READY twice")


# ---- loop iterations ----


@on_linux
@on_loop
async def test_ttl_queries_of_one_loop_iteration_are_sent_in_one_packet(engine_of, loop_kind: str) -> None:
    with scripted_tracking_node() as node:
        engine = engine_of(node.url)
        client = LoopClient(engine, True)
        await track_key(client)
        before, keys = packet_count(node.peers[0]), (b"a", b"b", b"c")
        for key in keys:
            client.track(key)
        assert await client.adapter.wait_for_events(3) == [ttl_event(engine, -2, key) for key in keys]
        assert packet_count(node.peers[0]) == before + 1


@on_loop
async def test_event_callback_can_track_a_key_or_close_the_tracker(engine_of, valkey) -> None:
    engine = engine_of(valkey.url)
    client = LoopClient(engine, True)
    await track_key(client)
    client.adapter.on_event = lambda event: (
        client.track(b"second") if event == key_changed_event(engine) else None
    )
    raw(valkey, "SET", KEY, "x")
    assert await client.adapter.wait_for_events(2) == [
        key_changed_event(engine),
        ttl_event(engine, -2, b"second"),
    ]
    client.adapter.on_event = lambda event: client.connections.close()
    raw(valkey, "SET", "second", "x")
    await eventually_async(lambda: not client.adapter.watched)


@on_loop
async def test_only_nodes_in_the_mask_are_contacted(engine_of) -> None:
    with ExitStack() as stack:
        nodes = [stack.enter_context(scripted_tracking_node()) for _ in range(5)]
        engine = engine_of(*urls_of(nodes))
        votes = await LoopClient(engine).attempt(nodes=0b01010, quorum=2)
        assert node_votes(votes) == [OPEN, YES, OPEN, YES, OPEN]
        assert (votes.verdict, votes.maybe_written) == (GRANTED, 0b01010)
        client = LoopClient(engine, True)
        client.track(nodes=0b10100)
        assert sorted(await client.adapter.wait_for_events(2)) == [
            (NODE_READY, index, 0, 0) for index in (2, 4)
        ]
        client.track(nodes=0b10100)
        assert sorted(await client.adapter.wait_for_events(2)) == [
            ttl_event(engine, -2, node=index) for index in (2, 4)
        ]
        assert [len(node.peers) for node in nodes] == [0, 1, 1, 1, 1]
        assert engine.unavailable() == 0


# ---- many keys ----


@on_loop
async def test_loop_connections_report_changes_of_many_keys(engine_of, valkey, loop_kind: str) -> None:
    """All tasks of a loop share the connections. Each change is reported once."""
    engine = engine_of(valkey.url)
    client = LoopClient(engine, True)
    await track_key(client)
    keys = [b"key %d" % number for number in range(300)]
    for key in keys:
        client.track(key)
    events = await client.adapter.wait_for_events(len(keys))
    assert events == [ttl_event(engine, -2, key) for key in keys]
    for key in keys[:20:2]:
        raw(valkey, "SET", key, "x")
    changes = await client.adapter.wait_for_events(10)
    assert changes == [key_changed_event(engine, key) for key in keys[:20:2]]
    raw(valkey, "FLUSHALL")
    assert (KEY_CHANGED, 0, 0, 0) in await client.adapter.wait_for_events()


# ---- unsupported calls, and use after close ----


@on_loop
async def test_track_raises_an_error_on_connections_without_a_key_tracker(engine_of, valkey) -> None:
    client = LoopClient(engine_of(valkey.url))
    with pytest.raises((RuntimeError, ValueError), match="not opened as a key tracker"):
        client.track()
    assert (await client.attempt()).verdict == GRANTED
    assert client.adapter.events == []


@on_loop
async def test_tracker_connections_reject_lock_commands(engine_of) -> None:
    with scripted_tracking_node() as node:
        client = LoopClient(engine_of(node.url), True)
        await track_key(client)
        for call in (
            client.attempt,
            lambda: client.ask(EXISTS),
            lambda: client.connections.undo(KEY, TOKEN),
            lambda: client.connections.post(DELETE_RECEIPT, KEY, ()),
        ):
            with pytest.raises(ValueError, match="sends no commands"):
                call()
        await track_key(client)
        assert set(received_commands(node)) <= {"HELLO", "CLIENT", "PTTL"}


@on_loop
async def test_a_closed_loop_tracker_reports_nothing(engine_of, valkey) -> None:
    engine = engine_of(valkey.url)
    client = LoopClient(engine, True)
    await track_key(client)
    client.track(b"other")
    client.connections.close()
    await run_loop_iterations()
    client.adapter.events.clear()
    raw(valkey, "SET", KEY, "x")
    await run_loop_iterations()
    with pytest.raises(RuntimeError, match="closed"):
        client.track()
    client.connections.read(0)
    assert client.adapter.events == []
