"""Helpers for key trackers: track a key, wait for events, and make attempts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from redbolt._base.clock import now_ns
from redbolt._engine import Engine, Event, Settings, Votes
from redbolt._engine.contract import KEY_CHANGED, NODE_READY, TTL_REPORTED
from redbolt._engine.thread_tracker import ThreadTracker
from redbolt._redis.commands import ACQUIRE, Command
from redbolt._redis.quorum import drift_ns

from .clients import SLACK, HasAddress, raw
from .requests import KEY, TOKEN, by_name
from .resp import OK
from .scripted import ScriptedNode
from .steps import handshake
from .time_checks import check_of_time

S = 1_000_000_000
E = 0.15 * SLACK
LIMIT = round(2 * SLACK * S)  # for requests that are answered: long enough never to matter
SHORT = round(0.05 * SLACK * S)
TOPIC = b"channel"

Watching = Callable[..., tuple[Engine, ThreadTracker]]


def heard(watch: ThreadTracker, count: int = 1, limit: float = 3.0) -> list[Event]:
    """Return the next events, at least ``count``. Raise `Late` if they do not come in time."""
    until = now_ns() + round(limit * SLACK * S)
    events: list[Event] = []
    while len(events) < count:
        with check_of_time():
            assert now_ns() < until, f"only {events} came"
        events += watch.wait(until)
    return events


def quiet(watch: ThreadTracker, seconds: float = 0.03) -> bool:
    """Whether no event comes within ``seconds`` x SLACK."""
    return watch.wait(now_ns() + round(seconds * SLACK * S)) == []


def armed(
    watch: ThreadTracker, key: bytes = KEY, nodes: int = 1, node_timeout_ns: int = LIMIT, channel: bytes = b""
) -> Event:
    """Track a key on one node, connecting first if needed, and return the event with the TTL of the key."""
    for _ in range(2):
        watch.track(key, nodes, node_timeout_ns, channel)
        (event,) = heard(watch)
        if event[0] == TTL_REPORTED:
            return event
        assert event[0] == NODE_READY
    raise AssertionError("it was READY twice")


def arms(engine: Engine, watch: ThreadTracker, nodes: int) -> bool:
    """Whether a key can be tracked on one of the nodes. Other events are ignored."""
    watch.track(b"another", nodes, LIMIT)
    until = now_ns() + S // 10
    while now_ns() < until:
        for event in watch.wait(until):
            if event[0] == TTL_REPORTED and event[2] == engine.key_id(b"another") and nodes >> event[1] & 1:
                return True
            if event[0] == NODE_READY:
                watch.track(b"another", nodes, LIMIT)
    return False


def take(
    engine: Engine,
    key: bytes = KEY,
    token: bytes | None = TOKEN,
    *,
    lease_ms: int = 10_000,
    quorum: int | None = None,
    node_timeout_ns: int = LIMIT,
    command: Command = ACQUIRE,
    extra: tuple[bytes, ...] = (),
    nodes: int = -1,
) -> Votes:
    """Make one attempt, on the nodes of the mask."""
    votes = engine.votes()
    needed = len(engine.nodes) // 2 + 1 if quorum is None else quorum
    drift = drift_ns(lease_ms, 0.01)
    engine.attempt(
        votes, key, token, Settings(lease_ms, needed, drift, node_timeout_ns, command), extra, nodes
    )
    return votes


def listening(**replies: Any) -> Any:
    """A scripted server that accepts handshakes, and answers other commands by name."""
    return ScriptedNode(answer=by_name(**{"PTTL": b":-2\r\n", "SET": OK, **replies}), background=handshake)


def watchers(node: HasAddress, flag: str = "t") -> list[dict[str, str]]:
    """The connections of a server with CLIENT TRACKING on."""
    lines = raw(node, "CLIENT", "LIST")
    clients = [
        dict(part.partition("=")[::2] for part in line.split()) for line in lines.decode().splitlines()
    ]
    return [client for client in clients if flag in client["flags"]]


def changed(engine: Engine, key: bytes = KEY, node: int = 0) -> Event:
    return KEY_CHANGED, node, engine.key_id(key), 0


def life(engine: Engine, value: int, key: bytes = KEY, node: int = 0) -> Event:
    return TTL_REPORTED, node, engine.key_id(key), value
