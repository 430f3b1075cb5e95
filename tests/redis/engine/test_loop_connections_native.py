"""Loop connections of the native engine: memory, references held by C structures, and pending undos."""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import threading
import weakref

import pytest

from redbolt._redis.engine import Engine
from redbolt._redis.protocol.commands import EXISTS, RELEASE
from redbolt._redis.protocol.quorum import GRANTED, REFUSED, UNDECIDED
from redbolt.local import LocalNode
from tests.support.clients import raw
from tests.support.event_loops import (
    LoopClient,
    eventually_async,
    on_loop,
    received_commands,
    run_loop_iterations,
    wait_until_keys_gone,
)
from tests.support.requests import KEY, TOKEN, by_command, native_engine, warmed_up
from tests.support.resp import NIL, OK, error
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import expect, send, serve, unknown_command, wait

LONG_TIMEOUT = 20.0  # seconds: a timeout that never expires


def resident_kib() -> int:
    """Memory of this process, in KiB."""
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") // 1024


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports a process's current memory use")
@on_loop
async def test_memory_does_not_grow_over_many_requests(valkey: LocalNode) -> None:
    """The requests include attempts that are refused, cancelled before or after their result, or dropped."""
    asyncio.get_running_loop().set_debug(False)  # asyncio's debug mode would make this test slow
    client = LoopClient(native_engine(valkey.url))
    tracker = LoopClient(native_engine(valkey.url), True)

    async def use(times: int) -> None:
        for number in range(times):
            held = await client.attempt(token=None, limit=LONG_TIMEOUT)
            assert held.verdict == GRANTED
            assert (await client.attempt(token=None, limit=LONG_TIMEOUT)).verdict == REFUSED
            assert (await client.ask(RELEASE, held.token, limit=LONG_TIMEOUT)).deleted == 1
            for key in (b"a", b"b"):
                request = client.attempt(key + b"%d" % (number % 7), token=None, limit=LONG_TIMEOUT)
                if key == b"b":
                    await request
                client.cancel(request)
            client.attempt(b"c", token=b"c", limit=LONG_TIMEOUT)
            client.connections.undo(b"c", b"c")
            tracker.track(limit=LONG_TIMEOUT)
            tracker.adapter.events.clear()
            for list_ in (
                client.adapter.timer_deadlines,
                tracker.adapter.timer_deadlines,
                client.adapter.listen_calls,
            ):
                list_.clear()

    await use(500)
    gc.collect()
    before = resident_kib()
    await use(2000)
    gc.collect()
    assert resident_kib() - before < 1024
    await wait_until_keys_gone([valkey])


@on_loop
async def test_a_dropped_future_is_kept_alive_only_until_its_result(valkey: LocalNode) -> None:
    """The connections keep a reference to the future only while its request is running."""
    client = LoopClient(native_engine(valkey.url))
    await client.ask(EXISTS)
    request = client.attempt(limit=LONG_TIMEOUT)
    finished = threading.Event()
    request.future.add_done_callback(lambda _: finished.set())
    future = weakref.ref(request.future)
    del request
    gc.collect()
    await eventually_async(finished.is_set)
    await run_loop_iterations()
    gc.collect()
    assert future() is None
    assert raw(valkey, "GET", KEY) == TOKEN
    assert (await client.ask(RELEASE, TOKEN)).deleted == 1


@on_loop
async def test_the_fallback_of_a_release_is_unaffected_by_another_tasks_attempt() -> None:
    """The release tries each variant exactly once, and still reports that it deleted the token."""
    proceed = threading.Event()
    script = [
        expect("SET"), send(OK), expect("DELIFEQ"), expect("SET"), wait(proceed),
        send(unknown_command((b"DELIFEQ",)), NIL), expect("DELEX"), send(unknown_command((b"DELEX",))),
        expect("EVALSHA"), send(error("NOSCRIPT none")), expect("EVAL"), send(b":1\r\n"),
    ]  # fmt: skip
    with ScriptedNode([serve(by_command())], script) as node:
        client = LoopClient(warmed_up(native_engine(node.url), RELEASE))
        assert (await client.attempt(limit=LONG_TIMEOUT)).verdict == GRANTED
        release = client.ask(RELEASE, TOKEN, limit=LONG_TIMEOUT)
        other = client.attempt(token=b"other", limit=LONG_TIMEOUT)
        await eventually_async(lambda: len(node.received()) == 3)
        proceed.set()
        assert (await other).verdict == REFUSED
        assert (await release).deleted == 1
        assert received_commands(node) == ["SET", "DELIFEQ", "SET", "DELEX", "EVALSHA", "EVAL"]
        client.close()
        client.engine.close()


@on_loop
async def test_undo_of_a_cancelled_granted_attempt_counts_as_pending() -> None:
    """The undo is pending even after many other requests on the same connection."""
    proceed = threading.Event()
    script = [
        expect("SET"), send(OK), *[step for _ in range(70) for step in (expect("SET"), send(NIL))],
        expect("EVAL"), wait(proceed), send(b":1\r\n"), serve(by_command(SET=OK)),
    ]  # fmt: skip
    with ScriptedNode(script) as node:
        client = LoopClient(native_engine(node.url))
        request = client.attempt(limit=LONG_TIMEOUT)
        assert (await request).verdict == GRANTED
        for number in range(70):
            assert (await client.attempt(token=b"%d" % number, limit=LONG_TIMEOUT)).verdict == REFUSED
        assert not client.engine.pending(TOKEN)
        client.cancel(request)
        assert request.votes.verdict == UNDECIDED
        assert client.engine.pending(TOKEN)
        proceed.set()
        await eventually_async(lambda: not client.engine.pending(TOKEN))
        client.close()
        client.engine.close()


async def _abandon_connections(engine: Engine, references: list[object]) -> None:
    client = LoopClient(engine)
    client.leave()
    await client.ask(EXISTS)
    client.attempt(limit=LONG_TIMEOUT)
    references.append(weakref.ref(client.connections))
    loop = asyncio.get_running_loop()
    for fd, _ in client.adapter.watched.values():
        loop.remove_reader(fd)
        loop.remove_writer(fd)
    client.adapter.end()


@on_loop
async def test_unreferenced_loop_connections_are_closed_and_their_attempt_is_undone(
    valkey: LocalNode,
) -> None:
    """The attempt is undone and the connection retired without a call of `close`."""
    engine = native_engine(valkey.url)
    references: list[object] = []
    await _abandon_connections(engine, references)
    gc.collect()
    await run_loop_iterations()
    gc.collect()
    assert references[0]() is None  # type: ignore[operator]
    await wait_until_keys_gone([valkey])
    await eventually_async(lambda: not engine.pending(TOKEN))
