"""With ``restart_grace``, the client's own clock caps a server's uptime. A server may report an uptime of
hours if its machine's clock is adjusted just after it starts.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import Any

import pytest

import redbolt
from redbolt import NodesUnavailable
from tests.support.clients import SLACK, eventually
from tests.support.resp import OK
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv, handshake

GRACE = 30.0
TOO_YOUNG = "it would grant the lock, but has restarted within restart_grace"
HOUR = 3600


class UptimeServer:
    """A fake server that reports a given uptime in seconds, and a run ID."""

    def __init__(self, uptime: int) -> None:
        self.uptime = uptime
        self.run_id = 1

    def restart(self, node: ScriptedNode, uptime: int) -> None:
        for peer in node.peers:
            peer.hang_up()
        redbolt.close()  # the next command needs a new connection
        self.run_id += 1
        self.uptime = uptime

    def __call__(self, argv: Argv) -> bytes:
        if argv[0] == b"EVAL" and b"uptime_in_seconds" in argv[1]:
            text = b"%d %040x" % (self.uptime, self.run_id)
            return b"$%d\r\n%b\r\n" % (len(text), text)
        return OK if argv[0] == b"SET" else b":1\r\n"


def try_acquire(url: str, engine_kind: str) -> bool:
    """Try to acquire and release the lock, then wait for all replies so that the clock can safely jump."""
    token = secrets.token_bytes(16)
    options: dict[str, Any] = {"restart_grace": GRACE, "node_timeout": 2 * SLACK, "blocking": False}
    lock: Any = redbolt.Lock(url, "name", 10, engine=engine_kind, **options)
    try:
        acquired = bool(lock.acquire(token=token))
    except NodesUnavailable as error:
        if TOO_YOUNG not in error.causes.values():
            raise
        acquired = False
    else:
        lock.release()
    eventually(lambda: not lock._lock_engine.pending(token))
    return acquired


Clock = Callable[[float], None]


@pytest.mark.parametrize("uptime", [HOUR, 3, -HOUR])
def test_restarted_server_waits_out_the_grace_period_whatever_uptime_it_reports(
    engine_kind: str, clock: Clock, uptime: int
) -> None:
    server = UptimeServer(HOUR)
    with ScriptedNode(answer=server, background=handshake) as node:
        assert try_acquire(node.url, engine_kind)
        clock(600)
        assert try_acquire(node.url, engine_kind)
        server.restart(node, uptime)
        assert not try_acquire(node.url, engine_kind)
        clock(GRACE - 3)
        assert not try_acquire(node.url, engine_kind)
        clock(5)
        assert try_acquire(node.url, engine_kind)
        redbolt.close()


def test_a_server_clock_that_is_set_back_does_not_restart_the_grace_period(
    engine_kind: str, clock: Clock
) -> None:
    server = UptimeServer(HOUR)
    with ScriptedNode(answer=server, background=handshake) as node:
        assert try_acquire(node.url, engine_kind)
        for uptime in (0, -HOUR, 5 * HOUR):
            server.uptime = uptime
            redbolt.close()  # so that the uptime is read again
            assert try_acquire(node.url, engine_kind)
        redbolt.close()


def test_uptime_of_a_server_seen_for_the_first_time_is_trusted(engine_kind: str) -> None:
    for uptime, old in ((HOUR, True), (3, False)):
        with ScriptedNode(answer=UptimeServer(uptime), background=handshake) as node:
            assert try_acquire(node.url, engine_kind) == old
            redbolt.close()
