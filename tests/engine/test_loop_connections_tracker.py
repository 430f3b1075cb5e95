"""Loop connections that track keys report the same events as a thread's key tracker, but at once."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Any

import pytest

import redbolt
from redbolt._base.clock import now_ns
from redbolt._engine import (
    KEY_CHANGED,
    MAX_KEY,
    NODE_READY,
    TRACKING_LOST,
    TTL_REPORTED,
    Engine,
    Event,
    Settings,
)
from redbolt._redis.commands import DELETE_RECEIPT, EXISTS, RELEASE
from redbolt._redis.quorum import GRANTED, OPEN, YES
from redbolt.local import LocalNode
from tests.support.clients import SLACK, raw
from tests.support.event_loops import (
    Asker,
    names,
    nanos,
    on_linux,
    on_loop,
    packets,
    soon,
    turns,
)
from tests.support.faults import paused
from tests.support.key_trackers import TOPIC, changed, life
from tests.support.proxy import FaultProxy
from tests.support.requests import KEY, LIMIT, TOKEN, by_name, said
from tests.support.resp import OK, PONG, error, push
from tests.support.scripted import ScriptedNode
from tests.support.steps import (
    Argv,
    bytewise,
    handshake,
    send,
)
from tests.support.waiting import LIMITS

SHORT = 0.25  # seconds: the node timeout where some node does not reply; the others reply within it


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


def urls(nodes: Any) -> list[str]:
    return [node.url for node in nodes]


# ---- the same events as a thread's key tracker ----


class Threaded:
    """A key tracker with the interface of an `Asker`. Its calls run in another thread, one at a time."""

    def __init__(self, engine: Engine, tracking: bool) -> None:
        self.engine = engine
        self.watch = engine.key_tracker(tracking)

    def track(self, key: bytes = KEY, nodes: int = 1, limit: float = LIMIT, channel: bytes = b"") -> None:
        self.watch.track(key, nodes, nanos(limit), channel)

    async def told(self, count: int = 1) -> list[Event]:
        events: list[Event] = []
        until = now_ns() + nanos(5.0)
        while len(events) < count:
            assert now_ns() < until, f"only {events} came"
            events += await asyncio.to_thread(self.watch.wait, until)
        return events

    def close(self) -> None:
        self.watch.close()


class Lined:
    """Loop connections with the same interface."""

    def __init__(self, engine: Engine, tracking: bool) -> None:
        self.engine = engine
        self.asker = Asker(engine, tracking)
        self.track, self.told = self.asker.track, self.asker.host.told

    def close(self) -> None:
        self.asker.close()


Watcher = Threaded | Lined
Course = Callable[[Watcher, ScriptedNode], Awaitable[list[Event]]]


async def arms(watcher: Watcher, node: ScriptedNode) -> list[Event]:
    found = []
    for _ in range(3):
        watcher.track()
        found += await watcher.told()
    return found


async def arms_several(watcher: Watcher, node: ScriptedNode) -> list[Event]:
    watcher.track()
    found = await watcher.told()
    for key in (b"a", b"b", KEY, b"a"):
        watcher.track(key)
    return found + await watcher.told(4)


async def pushes(watcher: Watcher, node: ScriptedNode) -> list[Event]:
    await arms(watcher, node)
    found: list[Event] = []
    for one in ([KEY], [b"a", b"b"], None, [b""], [], ["x" * 1000]):
        node.peers[-1].send(push("invalidate", one))
        node.peers[-1].send(push("invalidate", [b"end"]))
        while found[-1:] != [changed(watcher.engine, b"end")]:
            found += await watcher.told()
        found.append((0, 0, 0, 0))
    return found


async def odd_pushes(watcher: Watcher, node: ScriptedNode) -> list[Event]:
    await arms(watcher, node)
    for one in (push("pubsub"), push("message", TOPIC), push("invalidate"), push("something", "else", 1)):
        node.peers[-1].send(one)
    node.peers[-1].send(push("invalidate", [b"end"]))
    found = await watcher.told()
    while found[-1] != changed(watcher.engine, b"end"):
        found += await watcher.told()
    return found


async def pushes_in_pieces(watcher: Watcher, node: ScriptedNode) -> list[Event]:
    await arms(watcher, node)
    bytewise(push("invalidate", [KEY]) + push("invalidate", [b"b"]), 0.0).run(node.peers[-1])
    return await watcher.told(2)


async def is_hung_up_on(watcher: Watcher, node: ScriptedNode) -> list[Event]:
    found = await arms(watcher, node)
    node.peers[-1].hang_up()
    found += await watcher.told()
    while (NODE_READY, 0, 0, 0) not in found[-1:]:
        watcher.track()
        more = await watcher.told()
        assert more in ([(NODE_READY, 0, 0, 0)], [(TRACKING_LOST, 0, 0, 0)])
        if more == [(NODE_READY, 0, 0, 0)]:
            found += more
        await asyncio.sleep(0.02)
    return found + await arms(watcher, node)


async def is_reset(watcher: Watcher, node: ScriptedNode) -> list[Event]:
    found = await arms(watcher, node)
    node.peers[-1].reset()
    return found + await watcher.told()


async def speaks_garbage(watcher: Watcher, node: ScriptedNode) -> list[Event]:
    found = await arms(watcher, node)
    node.peers[-1].send(b"HTTP/1.1 400\r\n")
    return found + await watcher.told()


async def subscribes(watcher: Watcher, node: ScriptedNode) -> list[Event]:
    watcher.track(channel=TOPIC)
    found = await watcher.told()
    for channel in (TOPIC, TOPIC, b"other"):
        watcher.track(channel=channel)
        found += await watcher.told()
        while found[-1][0] != TTL_REPORTED:  # a refusal of the channel may have come by itself
            found += await watcher.told()
    for channel in (TOPIC, b"other", TOPIC):
        node.peers[-1].send(push("message", channel, 0))
        found += await watcher.told()
    return found


async def asks_in_vain(watcher: Watcher, node: ScriptedNode) -> list[Event]:
    found = []
    for _ in range(3):
        watcher.track()
        found += await watcher.told()
    return found


async def meets_silence(watcher: Watcher, node: ScriptedNode) -> list[Event]:
    watcher.track()
    found = await watcher.told()
    watcher.track(limit=SHORT)
    found += await watcher.told()
    watcher.track()
    return found + await watcher.told()


def lacking(what: str) -> Callable[[], ScriptedNode]:
    return lambda: ScriptedNode(answer=by_name(PTTL=b":7\r\n", SET=OK), background=LIMITS[what][0])


def greeting(argv: Argv) -> bytes | None:
    """An ``Answer`` to a handshake, and to nothing else."""
    return None if argv[0] == b"PING" else handshake(argv)


def silence() -> ScriptedNode:
    return ScriptedNode(answer=lambda argv: None, background=greeting)


def refusing(argv: Argv) -> bytes | None:
    return error("ERR max number of clients reached") if argv[0] == b"HELLO" else None


COURSES: dict[str, tuple[Course, Callable[[], ScriptedNode], bool]] = {
    # the actions, the server, and whether client tracking is on
    "arms": (arms, listening, True),
    "arms without tracking": (arms, listening, False),
    "arms several": (arms_several, listening, True),
    "a life": (arms, lambda: listening(PTTL=b":77\r\n"), True),
    "a life without end": (arms, lambda: listening(PTTL=b":-1\r\n"), True),
    "pushes": (pushes, listening, True),
    "odd pushes": (odd_pushes, listening, True),
    "pushes in pieces": (pushes_in_pieces, listening, True),
    "hung up on": (is_hung_up_on, listening, True),
    "reset": (is_reset, listening, True),
    "garbage": (speaks_garbage, listening, True),
    "topics": (subscribes, listening, False),
    "topics with tracking": (subscribes, listening, True),
    "no channel": (subscribes, lambda: listening(SUBSCRIBE=error("NOPERM no")), False),
    "an error": (arms, lambda: listening(PTTL=error("LOADING server is loading")), True),
    "no life": (asks_in_vain, lambda: listening(PTTL=b":-3\r\n"), True),
    "silence": (meets_silence, silence, True),
    "a full server": (asks_in_vain, lambda: ScriptedNode(answer=by_name(), background=refusing), True),
    **{what: (asks_in_vain, lacking(what), True) for what in LIMITS if not what.startswith("hangs")},
}


@pytest.mark.parametrize("course", COURSES)
@on_loop
async def test_loop_connections_report_the_same_events_as_a_key_tracker(engine_of, course: str) -> None:
    act, make, tracking = COURSES[course]
    found: list[object] = []
    for kind_of in (Threaded, Lined):
        with make() as node:
            redbolt.close()  # the next node may get the same port
            engine = engine_of(node.url)
            watcher = kind_of(engine, tracking)
            try:
                events: object = await asyncio.wait_for(act(watcher, node), 15 * SLACK)
            except AssertionError as problem:
                events = str(problem)
            watcher.close()
            engine.close()
            await soon(lambda node=node: not any(thread.is_alive() for thread in node._threads))  # type: ignore[misc]
            found.append((events, [name for name in names(node) if name not in ("PING", "EXISTS", "CLIENT")]))
    assert found[1] == found[0]
    assert found[0][0]  # type: ignore[index]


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
        engine = engine_of(*urls(nodes))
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


@on_loop
async def test_no_change_is_lost_when_thousands_of_keys_change(engine_of) -> None:
    flood = b"".join(push("invalidate", [b"%d" % number]) for number in range(3000))
    with listening(PTTL=lambda argv: send(flood, b":-2\r\n") if argv[1] == KEY else b":1\r\n") as node:
        engine = engine_of(node.url)
        asker = Asker(engine, True)
        await armed(asker, b"other")
        asker.track()
        await soon(lambda: life(engine, -2) in asker.host.events)
        told = {event[2] for event in asker.host.events if event[0] == KEY_CHANGED}
        marks = {engine.key_id(b"%d" % number) for number in range(3000)}
        assert told == marks or 0 in told
        asker.host.events.clear()
        assert (await armed(asker, b"other"))[0] == TTL_REPORTED


@on_loop
async def test_changes_by_other_connections_of_the_process_are_reported(engine_of, valkey) -> None:
    """Changes by a thread, and by connections of the same loop that do not track keys, are reported."""
    engine = engine_of(valkey.url)
    watching, holding = Asker(engine, True), Asker(engine)
    assert (await holding.attempt()).verdict == GRANTED
    assert (await armed(watching))[3] > 0
    assert (await holding.ask(RELEASE, TOKEN)).deleted == 1
    assert await watching.host.told() == [changed(engine)]
    assert (await armed(watching))[3] == -2
    engine.attempt(engine.votes(), KEY, TOKEN, Settings(10_000, 1, 0, nanos(LIMIT)))
    assert await watching.host.told() == [changed(engine)]


# ---- channels ----


@on_loop
async def test_a_published_message_is_reported_as_a_change_of_its_channel(
    engine_of, node: LocalNode, loop_kind: str
) -> None:
    engine = engine_of(node.url)
    asker = Asker(engine, False)
    assert await armed(asker, channel=TOPIC) == life(engine, -2)
    for payload in ("0", "1", "x" * 100_000):
        assert raw(node, "PUBLISH", TOPIC, payload) == 1
        assert await asker.host.told() == [changed(engine, TOPIC)]
    raw(node, "SET", KEY, "x")
    assert (await armed(asker, channel=TOPIC))[3] == -1
    assert (await armed(asker, channel=b"second"))[3] == -1
    assert raw(node, "PUBLISH", TOPIC, "0") == 1
    assert raw(node, "PUBLISH", "second", "0") == 1
    assert await asker.host.told(2) == [changed(engine, TOPIC), changed(engine, b"second")]
    asker.close()
    await soon(lambda: raw(node, "PUBLISH", TOPIC, "0") == 0)


# ---- nodes that fail and recover ----


@on_loop
async def test_a_killed_server_and_its_return(engine_of, valkey, loop_kind: str, clock) -> None:
    engine = engine_of(valkey.url)
    asker = Asker(engine, True)
    assert await armed(asker) == life(engine, -2)
    valkey.kill()
    try:
        assert await asker.host.told() == [(TRACKING_LOST, 0, 0, 0)]
        asker.track()
        assert await asker.host.told() == [(TRACKING_LOST, 0, 0, 0)]
        assert engine.unavailable() == 1
    finally:
        valkey.start(empty=True)
    clock(2.0)
    for _ in range(100):
        asker.track()
        (event,) = await asker.host.told()
        if event == (NODE_READY, 0, 0, 0):
            break
        await asyncio.sleep(0.02)
    assert await armed(asker) == life(engine, -2)
    raw(valkey, "SET", KEY, "x")
    assert await asker.host.told() == [changed(engine)]


@on_loop
async def test_an_unresponsive_node_is_skipped_until_it_replies(engine_of, valkeys) -> None:
    """The other nodes still report events."""
    servers = list(valkeys)[:3]
    engine = engine_of(*urls(servers))
    asker = Asker(engine, True)
    for node in range(3):
        await armed(asker, node=node)
    with paused(servers[1]):
        asker.track(nodes=0b111, limit=SHORT)
        events = await asker.host.told(3)
        assert sorted(events) == sorted(
            [life(engine, -2), life(engine, -2, node=2), (TRACKING_LOST, 1, 0, 0)]
        )
        assert events[-1] == (TRACKING_LOST, 1, 0, 0)
        assert engine.unavailable() == 0b010
        asker.track(nodes=0b010)
        assert await asker.host.told() == [(TRACKING_LOST, 1, 0, 0)]
    await soon(lambda: engine.unavailable() == 0)
    asker.track(nodes=0b010)
    await soon(lambda: life(engine, -2, node=1) in asker.host.events)


@on_loop
async def test_a_blocked_loop_does_not_mark_a_tracked_node_as_unresponsive(engine_of, valkey) -> None:
    """The loop reads what has arrived before it marks a node as unresponsive."""
    engine = engine_of(valkey.url)
    asker = Asker(engine, True)
    await armed(asker)
    asker.track(limit=0.2)
    await turns()
    time.sleep(0.3 * SLACK)
    assert await asker.host.told() == [life(engine, -2)]
    assert engine.unavailable() == 0


@on_loop
async def test_the_next_ttl_query_detects_a_half_open_connection(engine_of, valkey) -> None:
    with FaultProxy(valkey) as proxy:
        engine = engine_of(proxy.url)
        asker = Asker(engine, True)
        await armed(asker)
        proxy.swallow()
        raw(valkey, "SET", KEY, "x")
        asker.track(limit=SHORT)
        assert await asker.host.told() == [(TRACKING_LOST, 0, 0, 0)]
        proxy.heal()

        def is_tracked() -> bool:
            # The agent may reach the node before the loop has read the reset, which is another loss.
            asker.track()
            return life(engine, -1) in asker.host.events

        await soon(is_tracked)


# ---- limits ----


@on_loop
async def test_track_raises_an_error_on_connections_without_a_key_tracker(engine_of, valkey) -> None:
    asker = Asker(engine_of(valkey.url))
    with pytest.raises((RuntimeError, ValueError), match="not a key tracker"):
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


@pytest.mark.parametrize("names_", [(b"k" * (MAX_KEY + 1), b""), (KEY, b"t" * (MAX_KEY + 1))])
@on_loop
async def test_names_that_are_too_long_are_refused(engine_of, valkey, names_: tuple[bytes, bytes]) -> None:
    engine = engine_of(valkey.url)
    asker = Asker(engine, False)
    for _ in range(2):
        with pytest.raises(ValueError):
            asker.track(names_[0], channel=names_[1])
        assert asker.host.events == []
        assert (await armed(asker))[0] == TTL_REPORTED
    longest = b"k" * MAX_KEY
    assert await armed(asker, longest) == life(engine, -2, longest)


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


@on_loop
async def test_client_tracking_is_enabled_only_for_a_tracker_that_uses_it(engine_of, valkey) -> None:
    engine = engine_of(valkey.url)
    plain, tracking, topics = Asker(engine), Asker(engine, True), Asker(engine, False)

    def flags() -> list[str]:
        lines = raw(valkey, "CLIENT", "LIST").decode().splitlines()
        found = [dict(part.partition("=")[::2] for part in line.split()) for line in lines]
        return sorted("tracks" for one in found if "t" in one["flags"])

    before = flags()
    await plain.ask(EXISTS)
    await armed(topics)
    assert flags() == before
    await armed(tracking)
    assert flags() == [*before, "tracks"]
    tracking.close()
    redbolt.close()
    await soon(lambda: flags() == [])
