"""Loop connections when they are closed or the process forks."""

from __future__ import annotations

import asyncio
import os
import socket
import time
import warnings
from collections.abc import Callable
from contextlib import ExitStack

from redbolt._redis.protocol.commands import DELETE_RECEIPT, EXISTS, RELEASE
from redbolt._redis.protocol.quorum import FAULT, GRANTED, UNDECIDED
from tests.redis.engine.loop_faults.helpers import LONG_TIMEOUT
from tests.support.clients import SLACK, eventually, raw, urls_of
from tests.support.event_loops import (
    LoopClient,
    LoopRequest,
    eventually_async,
    on_loop,
    run_and_leave_open,
    run_loop_iterations,
    wait_until_keys_gone,
)
from tests.support.faults import paused
from tests.support.requests import KEY, TOKEN, InBackground, causes, node_votes

# ---- closing ----


@on_loop
async def test_closing_loop_connections_ends_running_requests(engine_of, valkeys, loop_kind: str) -> None:
    servers = list(valkeys)[:3]
    engine = engine_of(*urls_of(servers))
    client = LoopClient(engine)
    await client.ask(EXISTS, quorum=3)
    with paused(*servers):
        sent = client.attempt(b"sent", b"sent", limit=LONG_TIMEOUT)
        release = client.ask(RELEASE, b"dropped", limit=LONG_TIMEOUT)
        await run_loop_iterations(2)
        unsent = client.attempt(b"unsent", b"unsent", limit=LONG_TIMEOUT)
        client.connections.close()
        for request in (sent, release, unsent):
            votes = await asyncio.wait_for(request, 5 * SLACK)
            assert (votes.verdict, node_votes(votes)) == (UNDECIDED, [FAULT] * 3)
            assert set(causes(votes)) == {"closed"}
        assert not client.adapter.watched
        client.cancel(sent)
    await wait_until_keys_gone(servers)


@on_loop
async def test_closing_loop_connections_while_they_connect_leaves_no_key(engine_of, valkey) -> None:
    engine = engine_of(valkey.url, "redis://no-such-name.invalid:1")
    for count in range(4):
        client = LoopClient(engine)
        request = client.attempt(quorum=2, limit=LONG_TIMEOUT)
        await run_loop_iterations(count)
        client.close()
        assert (await request).verdict == UNDECIDED
        await wait_until_keys_gone([valkey])


@on_loop
async def test_loop_connections_can_be_closed_in_a_result_callback(engine_of, valkey) -> None:
    """The callback of a result may close the connections."""
    client = LoopClient(engine_of(valkey.url))
    requests = [client.attempt(b"%d" % number, b"%d" % number) for number in range(3)]
    requests[0].future.add_done_callback(lambda _: client.connections.close())
    for request in requests:
        await request
    for request in requests:
        client.cancel(request)
    await wait_until_keys_gone([valkey])


def test_loop_connections_can_be_closed_after_their_loop(engine_of, valkey, loop_kind: str) -> None:
    """The loop is closed while an attempt is unanswered. Closing the connections still undoes the attempt."""
    leftovers: list[LoopClient] = []

    async def main() -> None:
        client = LoopClient(engine_of(valkey.url))
        client.attempt(limit=LONG_TIMEOUT).future.add_done_callback(lambda _: None)
        leftovers.append(client)

    with paused(valkey):
        run_and_leave_open(main, loop_kind)
        leftovers[0].close()
    eventually(lambda: not raw(valkey, "EXISTS", KEY), 3, "the key is gone")


@on_loop
async def test_loop_connections_can_be_closed_by_another_thread(engine_of, valkey) -> None:
    """A finalizer may close the connections from any thread."""
    for number in range(5):
        client = LoopClient(engine_of(valkey.url))
        granted = client.attempt(b"%d" % number)
        await granted
        running = client.attempt(b"other %d" % number, limit=LONG_TIMEOUT)
        InBackground(client.connections.close).result()
        await asyncio.wait_for(asyncio.wait([running.future]), 5 * SLACK)
        InBackground(lambda client=client, granted=granted: client.cancel(granted)).result()  # type: ignore[misc]
        await eventually_async(lambda client=client: not client.adapter.watched)  # type: ignore[misc]
        await run_loop_iterations()
    await wait_until_keys_gone([valkey])


@on_loop
async def test_closing_loop_connections_in_another_thread_does_not_affect_other_sockets(
    engine_of, valkey
) -> None:
    """The loop unregisters the old socket later, when a new socket could have reused its file descriptor."""
    client = LoopClient(engine_of(valkey.url))
    await client.ask(EXISTS)
    fd = client.adapter.watched[0][0]
    InBackground(client.connections.close).result()
    time.sleep(0.05)
    with ExitStack() as stack:
        ours, theirs = (stack.enter_context(end) for end in socket.socketpair())
        if theirs.fileno() == fd:
            ours, theirs = theirs, ours
        loop = asyncio.get_running_loop()
        received = loop.create_future()
        loop.add_reader(ours, lambda: None if received.done() else received.set_result(ours.recv(10)))
        await run_loop_iterations()
        theirs.send(b"x")
        try:
            assert await asyncio.wait_for(received, 1.0 * SLACK) == b"x"
        finally:
            loop.remove_reader(ours)


# ---- forks ----


@on_loop
async def test_a_forked_child_cannot_use_the_loop_connections_of_its_parent(
    engine_of, valkey, loop_kind: str
) -> None:
    """In the child, `cancel`, `undo` and `close` do nothing, and other calls raise. The parent is
    unaffected.
    """
    engine = engine_of(valkey.url)
    client = LoopClient(engine)
    held = client.attempt()
    await held
    running = client.attempt(b"other")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # the child does nothing that needs other threads
        child = os.fork()
    if child == 0:
        try:
            os._exit(run_child_checks(client, held, running, valkey.url))
        finally:
            os._exit(99)
    _, status = await asyncio.to_thread(os.waitpid, child, 0)
    assert os.waitstatus_to_exitcode(status) == 0
    assert (await running).verdict == GRANTED
    assert raw(valkey, "GET", KEY) == TOKEN
    for key in (KEY, b"other"):
        assert (await client.ask(RELEASE, TOKEN, key=key)).deleted == 1


def run_child_checks(client: LoopClient, held: LoopRequest, running: LoopRequest, url: str) -> int:
    """Return the number of the check that failed, or 0."""
    line = client.connections
    calls: list[Callable[[], object]] = [
        lambda: client.attempt(b"child"),
        lambda: client.ask(EXISTS),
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
