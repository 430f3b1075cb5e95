"""A transient error closes at most one connection, and does not mark a command as unsupported. An unsupported
command is tried again after five minutes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from redbolt._base.clock import now_ns
from redbolt._redis.engine import Engine, Event
from redbolt._redis.engine.contract import NODE_READY, TRACKING_LOST, TTL_REPORTED
from redbolt._redis.engine.thread_tracker import ThreadTracker
from redbolt.local import LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.requests import KEY, InBackground
from tests.support.resp import error
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv, Step, handshake

SECOND_NS = 1_000_000_000
TIMEOUT_NS = round(2 * SLACK * SECOND_NS)
UNSUPPORTED_RETRY_INTERVAL = 300.0  # seconds until a missing command is tried again
TRANSIENT_ERRORS = {
    "busy": "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.",
    "loading": "LOADING Redis is loading the dataset in memory",
    "a proxy without a server": "upstream failure",
}
PERMANENT_ERRORS = {
    "unknown": "ERR unknown command 'X', with args beginning with: ",
    "a proxy": "unsupported command 'X'",
    "not permitted": "NOPERM User worker has no permissions to run the 'x' command",
}

TrackerFactory = Callable[..., ThreadTracker]


@pytest.fixture
def tracker_for(engine_of: Callable[..., Engine]) -> Iterator[TrackerFactory]:
    """Make a key tracker for a URL."""
    trackers: list[ThreadTracker] = []

    def make(url: str, tracking: bool = True) -> ThreadTracker:
        trackers.append(ThreadTracker(engine_of(url), tracking))
        return trackers[-1]

    yield make
    for tracker in trackers:
        tracker.close()


def next_event(tracker: ThreadTracker, topic: bytes = b"") -> Event:
    """Track the key once, and return the first event."""
    tracker.track(KEY, 1, TIMEOUT_NS, topic)
    events = tracker.wait(now_ns() + 2 * TIMEOUT_NS)
    assert events, "the tracker reported no event"
    return events[0]


def reports_ttl(tracker: ThreadTracker, topic: bytes = b"") -> bool:
    """Whether the node reports the TTL of the key."""
    event = next_event(tracker, topic)
    assert event[0] in (TTL_REPORTED, NODE_READY) or event[::3] == (TRACKING_LOST, 0), event
    return event[0] == TTL_REPORTED


class CommandRejecter:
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


@pytest.mark.parametrize("text", TRANSIENT_ERRORS.values(), ids=TRANSIENT_ERRORS)
@pytest.mark.parametrize("name", ["TRACKING", "HELLO", "SUBSCRIBE"])
def test_transient_error_does_not_mark_notifications_as_unsupported(
    tracker_for: TrackerFactory, name: str, text: str
) -> None:
    server = CommandRejecter(name, text)
    with ScriptedNode(answer=server) as node:
        tracker = tracker_for(node.url, name != "SUBSCRIBE")
        topic = b"channel" if name == "SUBSCRIBE" else b""
        eventually(
            lambda: reports_ttl(tracker, topic) or server.refused,
            what="the tracker has sent the command that the server refuses",
        )
        events = [next_event(tracker, topic) for _ in range(3)]
        assert (TRACKING_LOST, 1) not in [event[::3] for event in events]
        server.text = None
        eventually(lambda: reports_ttl(tracker, topic), what="the node reports the key's TTL")
        assert len(node.peers) >= 2  # the error made the tracker reconnect


@pytest.mark.parametrize("text", PERMANENT_ERRORS.values(), ids=PERMANENT_ERRORS)
@pytest.mark.parametrize("name", ["TRACKING", "HELLO", "SUBSCRIBE"])
def test_permanent_error_marks_notifications_as_unsupported(
    tracker_for: TrackerFactory, name: str, text: str
) -> None:
    with ScriptedNode(answer=CommandRejecter(name, text)) as node:
        tracker = tracker_for(node.url, name != "SUBSCRIBE")
        topic = b"channel" if name == "SUBSCRIBE" else b""
        events = [next_event(tracker, topic)]
        if events[0][0] == NODE_READY:
            events.append(next_event(tracker, topic))
        assert events[-1][::3] == (TRACKING_LOST, 1)


def test_unsupported_tracking_is_tried_again_after_five_minutes(tracker_for: TrackerFactory, clock) -> None:
    server = CommandRejecter("TRACKING", PERMANENT_ERRORS["not permitted"])
    with ScriptedNode(answer=server) as node:
        tracker = tracker_for(node.url)
        assert next_event(tracker)[::3] == (TRACKING_LOST, 1)
        server.text = None
        clock(UNSUPPORTED_RETRY_INTERVAL - 10)
        assert next_event(tracker)[::3] == (TRACKING_LOST, 1)
        clock(11)
        eventually(lambda: reports_ttl(tracker), what="the tracker has retried and reports the TTL")


BUSY_SCRIPT = "while redis.call('exists', KEYS[1]) == 1 do end"


@pytest.mark.heavy
def test_a_tracker_started_on_a_busy_server_is_notified_after_the_script_ends(
    tracker_for: TrackerFactory,
) -> None:
    """A real server runs an endless script, and replies with BUSY until the script is killed."""
    with LocalNodes(1, config=("--busy-reply-threshold", "20")) as (node,):
        raw(node, "SET", "busy", "1")
        script = InBackground(lambda: run_script_until_killed(node.url))
        eventually(lambda: is_busy(node.url), what="the server is busy")
        tracker = tracker_for(node.url)
        events: list[Event] = []
        while not events or events[-1][0] != TRACKING_LOST:
            events.append(next_event(tracker))
        assert [event for event in events if event[::3] == (TRACKING_LOST, 1)] == []
        raw(node, "SCRIPT", "KILL")
        assert script.result()
        eventually(lambda: reports_ttl(tracker), what="the node reports the key's TTL")


def run_script_until_killed(url: str) -> bool:
    try:
        raw(url, "EVAL", BUSY_SCRIPT, 1, "busy")
    except Exception as problem:
        return "killed" in str(problem).lower()
    return False


def is_busy(url: str) -> bool:
    try:
        raw(url, "GET", "x")
    except Exception as problem:
        return "busy" in str(problem).lower()
    return False
