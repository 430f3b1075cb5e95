"""Run a command on all nodes of a lock, after waiting for the nodes that were slower than the quorum."""

import asyncio
import time

from redbolt import Node
from redbolt._redis.engine.registry import engines

from .clients import SLACK, raw

WRITE_TIMEOUT = 2 * SLACK  # seconds


def run_on_all(servers, *command, read=raw):
    """The result of ``read(server, *command)`` for each server, after `wait_for_writes`."""
    servers = list(servers)
    wait_for_writes(servers)
    return [read(server, *command) for server in servers]


async def run_on_all_async(servers, *command):
    """Like `run_on_all`, but lets the event loop run so that its pending writes can complete."""
    servers = list(servers)
    for interval in _poll_intervals(servers):
        await asyncio.sleep(interval)
    return [raw(server, *command) for server in servers]


def wait_for_writes(servers, read=raw):
    """Wait until this process has no write pending for a token that one of the servers has.

    An engine reports that a write is pending, but not on which node. So this waits for an engine only if all
    its nodes are available and among ``servers``. A paused, killed or proxied node causes no delay.

    Inside an event loop it returns at once, since waiting would block the writes; see `run_on_all_async`.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        for interval in _poll_intervals(servers, read):
            time.sleep(interval)


def _poll_intervals(servers, read=raw):
    addresses = {Node.from_url(server.url).address for server in servers}
    writers = [
        engine
        for engine in engines()
        if engine.in_use and len(engine.nodes) > 1 and {node.address for node in engine.nodes} <= addresses
    ]
    tokens = {token for server in servers for token in _tokens(server, read)} if writers else ()
    deadline = time.monotonic() + WRITE_TIMEOUT
    for engine in writers:
        while any(map(engine.pending, tokens)) and not engine.unavailable() and time.monotonic() < deadline:
            yield 0.002


def _tokens(server, read):
    for key in read(server, "KEYS", "*"):
        kind = read(server, "TYPE", key)
        if kind == b"hash":
            yield from read(server, "HGETALL", key)
        elif kind == b"string":
            yield from filter(None, [read(server, "GET", key)])
