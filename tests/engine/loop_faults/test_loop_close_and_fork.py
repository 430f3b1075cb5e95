"""Loop connections when they are closed or the process forks."""

from __future__ import annotations

import asyncio
import os
import socket
import time
import warnings
from collections.abc import Callable
from contextlib import ExitStack

from redbolt._redis.commands import DELETE_RECEIPT, EXISTS, RELEASE
from redbolt._redis.quorum import FAULT, GRANTED, UNDECIDED
from tests.engine.loop_faults.helpers import LONG
from tests.support.clients import SLACK, eventually, raw, urls_of
from tests.support.event_loops import (
    Asked,
    Asker,
    gone,
    leave_open,
    on_loop,
    soon,
    turns,
)
from tests.support.faults import paused
from tests.support.requests import KEY, TOKEN, InBackground, causes, said

# ---- closing ----


@on_loop
async def test_closing_loop_connections_ends_running_requests(engine_of, valkeys, loop_kind: str) -> None:
    servers = list(valkeys)[:3]
    engine = engine_of(*urls_of(servers))
    asker = Asker(engine)
    await asker.ask(EXISTS, quorum=3)
    with paused(*servers):
        sent = asker.attempt(b"sent", b"sent", limit=LONG)
        drop = asker.ask(RELEASE, b"dropped", limit=LONG)
        await turns(2)
        unsent = asker.attempt(b"unsent", b"unsent", limit=LONG)
        asker.line.close()
        for one in (sent, drop, unsent):
            votes = await asyncio.wait_for(one, 5 * SLACK)
            assert (votes.verdict, said(votes)) == (UNDECIDED, [FAULT] * 3)
            assert set(causes(votes)) == {"closed"}
        assert not asker.host.heard
        asker.cancel(sent)
    await gone(servers)


@on_loop
async def test_closing_loop_connections_while_they_connect_leaves_no_key(engine_of, valkey) -> None:
    engine = engine_of(valkey.url, "redis://no-such-name.invalid:1")
    for count in range(4):
        asker = Asker(engine)
        asked = asker.attempt(quorum=2, limit=LONG)
        await turns(count)
        asker.close()
        assert (await asked).verdict == UNDECIDED
        await gone([valkey])


@on_loop
async def test_loop_connections_can_be_closed_in_a_result_callback(engine_of, valkey) -> None:
    """The callback of a result may close the connections."""
    asker = Asker(engine_of(valkey.url))
    asked = [asker.attempt(b"%d" % number, b"%d" % number) for number in range(3)]
    asked[0].future.add_done_callback(lambda _: asker.line.close())
    for one in asked:
        await one
    for one in asked:
        asker.cancel(one)
    await gone([valkey])


def test_loop_connections_can_be_closed_after_their_loop(engine_of, valkey, loop_kind: str) -> None:
    """The connections may be closed after their loop."""
    left: list[Asker] = []

    async def main() -> None:
        asker = Asker(engine_of(valkey.url))
        asker.attempt(limit=LONG).future.add_done_callback(lambda _: None)
        left.append(asker)

    with paused(valkey):
        leave_open(main, loop_kind)
        left[0].close()
    eventually(lambda: not raw(valkey, "EXISTS", KEY), 3, "the key is gone")


@on_loop
async def test_loop_connections_can_be_closed_by_another_thread(engine_of, valkey) -> None:
    """A finalizer may do this."""
    for number in range(5):
        asker = Asker(engine_of(valkey.url))
        granted = asker.attempt(b"%d" % number)
        await granted
        running = asker.attempt(b"other %d" % number, limit=LONG)
        InBackground(asker.line.close).result()
        await asyncio.wait_for(asyncio.wait([running.future]), 5 * SLACK)
        InBackground(lambda asker=asker, granted=granted: asker.cancel(granted)).result()  # type: ignore[misc]
        await soon(lambda asker=asker: not asker.host.heard)  # type: ignore[misc]
        await turns()
    await gone([valkey])


@on_loop
async def test_closing_loop_connections_in_another_thread_does_not_affect_other_sockets(
    engine_of, valkey
) -> None:
    """The loop may be blocked for a while, and another socket may get the same descriptor number."""
    asker = Asker(engine_of(valkey.url))
    await asker.ask(EXISTS)
    fd = asker.host.heard[0][0]
    InBackground(asker.line.close).result()
    time.sleep(0.05)
    with ExitStack() as stack:
        ours, theirs = (stack.enter_context(end) for end in socket.socketpair())
        if theirs.fileno() == fd:
            ours, theirs = theirs, ours
        loop = asyncio.get_running_loop()
        heard = loop.create_future()
        loop.add_reader(ours, lambda: None if heard.done() else heard.set_result(ours.recv(10)))
        await turns()
        theirs.send(b"x")
        try:
            assert await asyncio.wait_for(heard, 1.0 * SLACK) == b"x"
        finally:
            loop.remove_reader(ours)


# ---- forks ----


@on_loop
async def test_a_forked_child_cannot_use_the_loop_connections_of_its_parent(
    engine_of, valkey, loop_kind: str
) -> None:
    """In the child, `cancel`, `undo` and `close` do nothing, all else is an error. The parent continues."""
    engine = engine_of(valkey.url)
    asker = Asker(engine)
    held = asker.attempt()
    await held
    running = asker.attempt(b"other")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # the child does nothing that needs other threads
        child = os.fork()
    if child == 0:
        try:
            os._exit(in_the_child(asker, held, running, valkey.url))
        finally:
            os._exit(99)
    _, status = await asyncio.to_thread(os.waitpid, child, 0)
    assert os.waitstatus_to_exitcode(status) == 0
    assert (await running).verdict == GRANTED
    assert raw(valkey, "GET", KEY) == TOKEN
    for key in (KEY, b"other"):
        assert (await asker.ask(RELEASE, TOKEN, key=key)).deleted == 1


def in_the_child(asker: Asker, held: Asked, running: Asked, url: str) -> int:
    """Return the number of the check that failed, or 0."""
    line = asker.line
    calls: list[Callable[[], object]] = [
        lambda: asker.attempt(b"child"),
        lambda: asker.ask(EXISTS),
        lambda: line.post(DELETE_RECEIPT, KEY, ()),
        line.flush,
        line.run_timers,
        lambda: line.read(0),
        lambda: line.write(0),
    ]
    for number, call in enumerate(calls, 1):
        try:
            call()
        except RuntimeError:
            continue
        return number
    for votes in (held.votes, running.votes):
        line.cancel(votes)
    line.undo(KEY, TOKEN)
    line.close()
    return 0 if raw(url, "GET", KEY) == TOKEN and running.future.done() is False else 50
