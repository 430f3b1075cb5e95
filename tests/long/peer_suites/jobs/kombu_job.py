"""kombu: a message that its consumer never acknowledged is delivered again, by one consumer at a time."""

# mypy: disable-error-code="import-not-found, import-untyped"

from __future__ import annotations

from collections.abc import Iterator
from queue import Empty
from time import monotonic
from typing import Any

import pytest
from kombu.connection import Connection
from kombu.transport.redis import Mutex, MutexHeld
from redis import Redis

OPTIONS = {"visibility_timeout": 0.2, "unacked_restore_throttle": 1}
UNACKED_MUTEX = "unacked_mutex"
POLL_INTERVAL = 0.1
"""Seconds for which a consumer waits before it looks for messages to be restored."""


@pytest.fixture
def consumers(url: str) -> Iterator[tuple[Connection, Connection]]:
    """Two consumer connections. The first has received a message and never acknowledges it."""
    Redis.from_url(url).flushall()
    with (
        Connection(url, transport_options=OPTIONS) as first,
        Connection(url, transport_options=OPTIONS) as second,
    ):
        queue = first.SimpleQueue("jobs")
        queue.put("resize")
        assert queue.get(timeout=10).payload == "resize"
        yield first, second


def receive(connection: Connection) -> Any:
    """Wait for a message as a worker does, by polling."""
    queue = connection.SimpleQueue("jobs")
    deadline = monotonic() + 20
    while True:
        try:
            return queue.get(timeout=POLL_INTERVAL)
        except Empty:
            assert monotonic() < deadline


def test_unacknowledged_message_is_redelivered(consumers: tuple[Connection, Connection], url: str) -> None:
    message = receive(consumers[1])
    assert message.payload == "resize"
    message.ack()
    client = Redis.from_url(url)
    assert not client.exists("unacked", "jobs", UNACKED_MUTEX)


def test_no_message_is_restored_while_another_consumer_holds_the_mutex(
    consumers: tuple[Connection, Connection], url: str
) -> None:
    queue = consumers[1].SimpleQueue("jobs")
    client = Redis.from_url(url)
    with Mutex(client, UNACKED_MUTEX, 60):
        with pytest.raises(MutexHeld):
            with Mutex(client, UNACKED_MUTEX, 60):
                pass
        for _ in range(5):
            with pytest.raises(Empty):
                queue.get(timeout=POLL_INTERVAL)
        assert client.hlen("unacked") == 1
    assert receive(consumers[1]).payload == "resize"


def test_releasing_an_expired_mutex_does_not_raise(url: str) -> None:
    client = Redis.from_url(url)
    with Mutex(client, "mutex", 60):
        client.delete("mutex")
        with Mutex(Redis.from_url(url), "mutex", 60):
            assert client.exists("mutex")
    assert not client.exists("mutex")
