"""Loop connections of the native engine: memory, references held by C structures, and pending undos."""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import threading
import weakref

import pytest

from redbolt._engine import Engine
from redbolt._redis.commands import EXISTS, RELEASE
from redbolt._redis.quorum import GRANTED, REFUSED, UNDECIDED
from redbolt.local import LocalNode
from tests.support.clients import raw
from tests.support.event_loops import Asker, gone, names, on_loop, soon, turns
from tests.support.requests import KEY, TOKEN, by_name, native_engine, warmed_up
from tests.support.resp import NIL, OK, error
from tests.support.scripted import ScriptedNode
from tests.support.steps import expect, send, serve, unknown_command, wait

LONG = 20.0  # seconds: a timeout that never expires


def memory() -> int:
    """Memory of this process, in KiB."""
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") // 1024


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports a process's current memory use")
@on_loop
async def test_it_needs_no_more_memory_after_many_requests(valkey: LocalNode) -> None:
    """Also if attempts are refused, cancelled before or after their result, or not referred to."""
    asyncio.get_running_loop().set_debug(False)  # debug mode would take most of the time
    asker = Asker(native_engine(valkey.url))
    watch = Asker(native_engine(valkey.url), True)

    async def use(times: int) -> None:
        for number in range(times):
            held = await asker.attempt(token=None, limit=LONG)
            assert held.verdict == GRANTED
            assert (await asker.attempt(token=None, limit=LONG)).verdict == REFUSED
            assert (await asker.ask(RELEASE, held.token, limit=LONG)).deleted == 1
            for key in (b"a", b"b"):
                asked = asker.attempt(key + b"%d" % (number % 7), token=None, limit=LONG)
                if key == b"b":
                    await asked
                asker.cancel(asked)
            asker.attempt(b"c", token=b"c", limit=LONG)
            asker.line.undo(b"c", b"c")
            watch.track(limit=LONG)
            watch.host.events.clear()
            for list_ in (asker.host.looks, watch.host.looks, asker.host.listens):
                list_.clear()

    await use(500)
    gc.collect()
    before = memory()
    await use(2000)
    gc.collect()
    assert memory() - before < 1024
    await gone([valkey])


@on_loop
async def test_a_dropped_future_is_kept_alive_only_until_its_result(valkey: LocalNode) -> None:
    """The connections refer to them until they have their result, and no longer."""
    asker = Asker(native_engine(valkey.url))
    await asker.ask(EXISTS)
    asked = asker.attempt(limit=LONG)
    ends = threading.Event()
    asked.future.add_done_callback(lambda _: ends.set())
    future = weakref.ref(asked.future)
    del asked
    gc.collect()
    await soon(ends.is_set)
    await turns()
    gc.collect()
    assert future() is None
    assert raw(valkey, "GET", KEY) == TOKEN
    assert (await asker.ask(RELEASE, TOKEN)).deleted == 1


@on_loop
async def test_the_fallback_of_a_release_is_unaffected_by_another_tasks_attempt() -> None:
    """The delete is sent once in each variant, and its result counts the deleted token."""
    go = threading.Event()
    script = [
        expect("SET"), send(OK), expect("DELIFEQ"), expect("SET"), wait(go),
        send(unknown_command((b"DELIFEQ",)), NIL), expect("DELEX"), send(unknown_command((b"DELEX",))),
        expect("EVALSHA"), send(error("NOSCRIPT none")), expect("EVAL"), send(b":1\r\n"),
    ]  # fmt: skip
    with ScriptedNode([serve(by_name())], script) as node:
        asker = Asker(warmed_up(native_engine(node.url), RELEASE))
        assert (await asker.attempt(limit=LONG)).verdict == GRANTED
        release = asker.ask(RELEASE, TOKEN, limit=LONG)
        other = asker.attempt(token=b"other", limit=LONG)
        await soon(lambda: len(node.received()) == 3)
        go.set()
        assert (await other).verdict == REFUSED
        assert (await release).deleted == 1
        assert names(node) == ["SET", "DELIFEQ", "SET", "DELEX", "EVALSHA", "EVAL"]
        asker.close()
        asker.engine.close()


@on_loop
async def test_the_undo_of_a_granted_try_is_found_by_others() -> None:
    """The undo is pending even after many other requests on the same connection."""
    go = threading.Event()
    script = [
        expect("SET"), send(OK), *[step for _ in range(70) for step in (expect("SET"), send(NIL))],
        expect("EVAL"), wait(go), send(b":1\r\n"), serve(by_name(SET=OK)),
    ]  # fmt: skip
    with ScriptedNode(script) as node:
        asker = Asker(native_engine(node.url))
        asked = asker.attempt(limit=LONG)
        assert (await asked).verdict == GRANTED
        for number in range(70):
            assert (await asker.attempt(token=b"%d" % number, limit=LONG)).verdict == REFUSED
        assert not asker.engine.pending(TOKEN)
        asker.cancel(asked)
        assert asked.votes.verdict == UNDECIDED
        assert asker.engine.pending(TOKEN)
        go.set()
        await soon(lambda: not asker.engine.pending(TOKEN))
        asker.close()
        asker.engine.close()


async def _leave(engine: Engine, left: list[object]) -> None:
    asker = Asker(engine)
    asker.leave()
    await asker.ask(EXISTS)
    asker.attempt(limit=LONG)
    left.append(weakref.ref(asker.line))
    loop = asyncio.get_running_loop()
    for fd, _ in asker.host.heard.values():
        loop.remove_reader(fd)
        loop.remove_writer(fd)
    asker.host.end()


@on_loop
async def test_unreferenced_loop_connections_are_closed_and_their_attempt_is_undone(
    valkey: LocalNode,
) -> None:
    """The attempt is undone and the connection retired without a call of `close`."""
    engine = native_engine(valkey.url)
    left: list[object] = []
    await _leave(engine, left)
    gc.collect()
    await turns()
    gc.collect()
    assert left[0]() is None  # type: ignore[operator]
    await gone([valkey])
    await soon(lambda: not engine.pending(TOKEN))
