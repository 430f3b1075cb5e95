"""Commands to all nodes of a lock. They first wait for the nodes that were slower than the quorum."""

import asyncio
import time

from redbolt import Node
from redbolt._engine.registry import engines

from .clients import SLACK, raw

LIMIT = 2 * SLACK  # seconds


def ask_all(servers, *command, read=raw):
    """The result of ``read(server, *command)`` for each server, after `wait_for_writes`."""
    servers = list(servers)
    wait_for_writes(servers)
    return [read(server, *command) for server in servers]


async def ask_all_async(servers, *command):
    """`ask_all` for a task, whose event loop has to run for its writes to end."""
    servers = list(servers)
    for pause in _pauses(servers):
        await asyncio.sleep(pause)
    return [raw(server, *command) for server in servers]


def wait_for_writes(servers):
    """Wait until this process has no write pending for a token that one of the servers has.

    An engine tells that a write is pending, but not where. So it is waited for only if all its nodes are
    among ``servers`` and available: a node that is paused, killed or behind a proxy delays nothing.

    Inside an event loop it returns at once, since waiting would block the writes; see `ask_all_async`.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        for pause in _pauses(servers):
            time.sleep(pause)


def _pauses(servers):
    addresses = {Node.from_url(server.url).address for server in servers}
    writers = [
        engine
        for engine in engines()
        if engine.in_use and len(engine.nodes) > 1 and {node.address for node in engine.nodes} <= addresses
    ]
    tokens = {token for server in servers for token in _tokens(server)} if writers else ()
    deadline = time.monotonic() + LIMIT
    for engine in writers:
        while any(map(engine.pending, tokens)) and not engine.unavailable() and time.monotonic() < deadline:
            yield 0.002


def _tokens(server):
    for key in raw(server, "KEYS", "*"):
        kind = raw(server, "TYPE", key)
        if kind == b"hash":
            yield from raw(server, "HGETALL", key)
        elif kind == b"string":
            yield from filter(None, [raw(server, "GET", key)])
