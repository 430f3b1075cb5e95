"""A temporary error ends at most one connection. It does not mean that the node lacks a command. A command
that the node does lack is tried again after five minutes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from redbolt._base.clock import now_ns
from redbolt._engine import Engine, Event
from redbolt._engine.contract import NODE_READY, TRACKING_LOST, TTL_REPORTED
from redbolt._engine.thread_tracker import ThreadTracker
from redbolt.local import LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.requests import KEY, InBackground
from tests.support.resp import error
from tests.support.scripted import ScriptedNode
from tests.support.steps import Argv, Step, handshake

S = 1_000_000_000
LIMIT = round(2 * SLACK * S)
FORGOTTEN = 300.0  # seconds until a missing command is tried again
PASSING = {
    "busy": "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.",
    "loading": "LOADING Redis is loading the dataset in memory",
    "a proxy without a server": "upstream failure",
}
LASTING = {
    "unknown": "ERR unknown command 'X', with args beginning with: ",
    "a proxy": "unsupported command 'X'",
    "not permitted": "NOPERM User worker has no permissions to run the 'x' command",
}

Listening = Callable[..., ThreadTracker]


@pytest.fixture
def listening(engine_of: Callable[..., Engine]) -> Iterator[Listening]:
    """Make a key tracker for a URL."""
    made: list[ThreadTracker] = []

    def make(url: str, tracking: bool = True) -> ThreadTracker:
        made.append(ThreadTracker(engine_of(url), tracking))
        return made[-1]

    yield make
    for watch in made:
        watch.close()


def next_event(watch: ThreadTracker, topic: bytes = b"") -> Event:
    """Track the key once, and return the first event."""
    watch.track(KEY, 1, LIMIT, topic)
    events = watch.wait(now_ns() + 2 * LIMIT)
    assert events, "nothing was told"
    return events[0]


def hears(watch: ThreadTracker, topic: bytes = b"") -> bool:
    """Whether the node reports the TTL of the key."""
    event = next_event(watch, topic)
    assert event[0] in (TTL_REPORTED, NODE_READY) or event[::3] == (TRACKING_LOST, 0), event
    return event[0] == TTL_REPORTED


class Refusing:
    """Answers one command with an error until ``text`` is None."""

    def __init__(self, name: str, text: str) -> None:
        self.name = name.encode()
        self.text: str | None = text
        self.refused = 0

    def __call__(self, argv: Argv) -> bytes | Step | None:
        if self.text is not None and (argv[0] == self.name or argv[:2] == (b"CLIENT", self.name)):
            self.refused += 1
            return error(self.text)
        if argv[0] == b"SUBSCRIBE":
            return b">3\r\n$9\r\nsubscribe\r\n$%d\r\n%b\r\n:1\r\n" % (len(argv[1]), argv[1])
        return handshake(argv) or b":-2\r\n"


@pytest.mark.parametrize("text", PASSING.values(), ids=PASSING)
@pytest.mark.parametrize("name", ["TRACKING", "HELLO", "SUBSCRIBE"])
def test_an_error_that_passes_is_no_lack(listening: Listening, name: str, text: str) -> None:
    server = Refusing(name, text)
    with ScriptedNode(answer=server) as node:
        watch = listening(node.url, name != "SUBSCRIBE")
        topic = b"channel" if name == "SUBSCRIBE" else b""
        eventually(lambda: hears(watch, topic) or server.refused, what="it is refused")
        events = [next_event(watch, topic) for _ in range(3)]
        assert (TRACKING_LOST, 1) not in [event[::3] for event in events]
        server.text = None
        eventually(lambda: hears(watch, topic), what="the node tells of the key")
        assert len(node.peers) >= 2  # the first connection was ended


@pytest.mark.parametrize("text", LASTING.values(), ids=LASTING)
@pytest.mark.parametrize("name", ["TRACKING", "HELLO", "SUBSCRIBE"])
def test_all_other_errors_are_a_lack(listening: Listening, name: str, text: str) -> None:
    with ScriptedNode(answer=Refusing(name, text)) as node:
        watch = listening(node.url, name != "SUBSCRIBE")
        topic = b"channel" if name == "SUBSCRIBE" else b""
        events = [next_event(watch, topic)]
        if events[0][0] == NODE_READY:
            events.append(next_event(watch, topic))
        assert events[-1][::3] == (TRACKING_LOST, 1)


def test_a_lack_of_tracking_is_forgotten_after_five_minutes(listening: Listening, clock) -> None:
    server = Refusing("TRACKING", LASTING["not permitted"])
    with ScriptedNode(answer=server) as node:
        watch = listening(node.url)
        assert next_event(watch)[::3] == (TRACKING_LOST, 1)
        server.text = None
        clock(FORGOTTEN - 10)
        assert next_event(watch)[::3] == (TRACKING_LOST, 1)
        clock(11)
        eventually(lambda: hears(watch), what="it is asked again")


BUSY = "while redis.call('exists', KEYS[1]) == 1 do end"


def test_a_tracker_started_on_a_busy_server_is_notified_after_the_script_ends(listening: Listening) -> None:
    """A real server that is busy until its script is killed."""
    with LocalNodes(1, config=("--busy-reply-threshold", "20")) as (node,):
        raw(node, "SET", "busy", "1")
        script = InBackground(lambda: is_killed(node.url))
        eventually(lambda: is_busy(node.url), what="the server is busy")
        watch = listening(node.url)
        told: list[Event] = []
        while not told or told[-1][0] != TRACKING_LOST:
            told.append(next_event(watch))
        assert [event for event in told if event[::3] == (TRACKING_LOST, 1)] == []
        raw(node, "SCRIPT", "KILL")
        assert script.result()
        eventually(lambda: hears(watch), what="the node tells of the key")


def is_killed(url: str) -> bool:
    try:
        raw(url, "EVAL", BUSY, 1, "busy")
    except Exception as problem:
        return "killed" in str(problem).lower()
    return False


def is_busy(url: str) -> bool:
    try:
        raw(url, "GET", "x")
    except Exception as problem:
        return "busy" in str(problem).lower()
    return False
