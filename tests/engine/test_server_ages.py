"""With ``restart_grace``, a server is never taken for older than our own clock allows. If the clock of its
machine is set right after the start, the server reports an uptime of hours.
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
from tests.support.scripted import ScriptedNode
from tests.support.steps import Argv, handshake

GRACE = 30.0
TOO_YOUNG = "it would grant the lock, but has restarted within restart_grace"
HOUR = 3600


class Server:
    """A server that reports this uptime in seconds, and the number of its run."""

    def __init__(self, uptime: int) -> None:
        self.uptime = uptime
        self.run = 1

    def restart(self, node: ScriptedNode, uptime: int) -> None:
        for peer in node.peers:
            peer.hang_up()
        redbolt.close()  # the next command needs a new connection
        self.run += 1
        self.uptime = uptime

    def __call__(self, argv: Argv) -> bytes:
        if argv[0] == b"EVAL" and b"uptime_in_seconds" in argv[1]:
            text = b"%d %040x" % (self.uptime, self.run)
            return b"$%d\r\n%b\r\n" % (len(text), text)
        return OK if argv[0] == b"SET" else b":1\r\n"


def granted(url: str, engine_kind: str) -> bool:
    """Whether the lock can be acquired. On return no write is unanswered: the test may move the clock."""
    token = secrets.token_bytes(16)
    options: dict[str, Any] = {"restart_grace": GRACE, "node_timeout": 2 * SLACK, "blocking": False}
    lock: Any = redbolt.Lock(url, "name", 10, engine=engine_kind, **options)
    try:
        got = bool(lock.acquire(token=token))
    except NodesUnavailable as error:
        if TOO_YOUNG not in error.causes.values():
            raise
        got = False
    else:
        lock.release()
    eventually(lambda: not lock._lock_engine.pending(token))
    return got


Clock = Callable[[float], None]


@pytest.mark.parametrize("uptime", [HOUR, 3, -HOUR])
def test_a_server_is_no_older_than_the_end_of_the_one_before(
    engine_kind: str, clock: Clock, uptime: int
) -> None:
    server = Server(HOUR)
    with ScriptedNode(answer=server, background=handshake) as node:
        assert granted(node.url, engine_kind)
        clock(600)
        assert granted(node.url, engine_kind)
        server.restart(node, uptime)
        assert not granted(node.url, engine_kind)
        clock(GRACE - 3)
        assert not granted(node.url, engine_kind)
        clock(5)
        assert granted(node.url, engine_kind)
        redbolt.close()


def test_a_server_clock_that_is_set_back_does_not_restart_the_grace_period(
    engine_kind: str, clock: Clock
) -> None:
    server = Server(HOUR)
    with ScriptedNode(answer=server, background=handshake) as node:
        assert granted(node.url, engine_kind)
        for uptime in (0, -HOUR, 5 * HOUR):
            server.uptime = uptime
            redbolt.close()  # so that the uptime is read again
            assert granted(node.url, engine_kind)
        redbolt.close()


def test_a_server_that_is_seen_for_the_first_time_is_believed(engine_kind: str) -> None:
    for uptime, old in ((HOUR, True), (3, False)):
        with ScriptedNode(answer=Server(uptime), background=handshake) as node:
            assert granted(node.url, engine_kind) == old
            redbolt.close()
