"""Helpers for key trackers: track a key, wait for events, and make attempts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from redbolt._base.clock import now_ns
from redbolt._redis.engine import Engine, Event, Settings, Votes
from redbolt._redis.engine.contract import KEY_CHANGED, NODE_READY, TTL_REPORTED
from redbolt._redis.engine.thread_tracker import ThreadTracker
from redbolt._redis.protocol.commands import ACQUIRE, Command
from redbolt._redis.protocol.quorum import drift_ns

from .clients import SLACK, HasAddress, raw
from .requests import KEY, TOKEN, by_command
from .resp import OK
from .scripted_node import ScriptedNode
from .steps import handshake
from .timing_checks import timing_check

SECOND_NS = 1_000_000_000
TOLERANCE = 0.15 * SLACK
LONG_TIMEOUT_NS = round(2 * SLACK * SECOND_NS)  # for requests that must not time out
SHORT_TIMEOUT_NS = round(0.05 * SLACK * SECOND_NS)
TOPIC = b"channel"

TrackerFactory = Callable[..., tuple[Engine, ThreadTracker]]


def next_events(tracker: ThreadTracker, count: int = 1, limit: float = 3.0) -> list[Event]:
    """Return the next events, at least ``count``. Raise `TimingFailure` if they do not come in time."""
    until = now_ns() + round(limit * SLACK * SECOND_NS)
    events: list[Event] = []
    while len(events) < count:
        with timing_check():
            assert now_ns() < until, f"timed out after these events: {events}"
        events += tracker.wait(until)
    return events


def has_no_events(tracker: ThreadTracker, seconds: float = 0.03) -> bool:
    """Whether no event comes within ``seconds`` x SLACK."""
    return tracker.wait(now_ns() + round(seconds * SLACK * SECOND_NS)) == []


def track_key(
    tracker: ThreadTracker,
    key: bytes = KEY,
    nodes: int = 1,
    node_timeout_ns: int = LONG_TIMEOUT_NS,
    channel: bytes = b"",
) -> Event:
    """Track a key on one node, connecting first if needed, and return the event with the TTL of the key."""
    for _ in range(2):
        tracker.track(key, nodes, node_timeout_ns, channel)
        (event,) = next_events(tracker)
        if event[0] == TTL_REPORTED:
            return event
        assert event[0] == NODE_READY
    raise AssertionError("the tracker reported NODE_READY twice")


def can_track(engine: Engine, tracker: ThreadTracker, nodes: int) -> bool:
    """Whether a key can be tracked on one of the nodes. Other events are ignored."""
    tracker.track(b"another", nodes, LONG_TIMEOUT_NS)
    until = now_ns() + SECOND_NS // 10
    while now_ns() < until:
        for event in tracker.wait(until):
            if event[0] == TTL_REPORTED and event[2] == engine.key_id(b"another") and nodes >> event[1] & 1:
                return True
            if event[0] == NODE_READY:
                tracker.track(b"another", nodes, LONG_TIMEOUT_NS)
    return False


def attempt_on_nodes(
    engine: Engine,
    key: bytes = KEY,
    token: bytes | None = TOKEN,
    *,
    lease_ms: int = 10_000,
    quorum: int | None = None,
    node_timeout_ns: int = LONG_TIMEOUT_NS,
    command: Command = ACQUIRE,
    extra: tuple[bytes, ...] = (),
    nodes: int = -1,
) -> Votes:
    """Make one acquire attempt on the nodes in the bit mask ``nodes``."""
    votes = engine.votes()
    needed = len(engine.nodes) // 2 + 1 if quorum is None else quorum
    drift = drift_ns(lease_ms, 0.01)
    engine.attempt(
        votes, key, token, Settings(lease_ms, needed, drift, node_timeout_ns, command), extra, nodes
    )
    return votes


def scripted_tracking_node(**replies: Any) -> Any:
    """A scripted server that accepts handshakes, and answers other commands by name."""
    return ScriptedNode(answer=by_command(**{"PTTL": b":-2\r\n", "SET": OK, **replies}), background=handshake)


def tracking_clients(node: HasAddress, flag: str = "t") -> list[dict[str, str]]:
    """The connections of a server with CLIENT TRACKING on."""
    lines = raw(node, "CLIENT", "LIST")
    clients = [
        dict(part.partition("=")[::2] for part in line.split()) for line in lines.decode().splitlines()
    ]
    return [client for client in clients if flag in client["flags"]]


def key_changed_event(engine: Engine, key: bytes = KEY, node: int = 0) -> Event:
    return KEY_CHANGED, node, engine.key_id(key), 0


def ttl_event(engine: Engine, value: int, key: bytes = KEY, node: int = 0) -> Event:
    return TTL_REPORTED, node, engine.key_id(key), value
