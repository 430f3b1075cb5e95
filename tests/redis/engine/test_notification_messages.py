"""Engines deliver the payload of notifications, which the server-side queue depends on."""

import pytest

from redbolt._redis.engine.contract import MAX_KEY, MESSAGE, NOTIFICATION_CHANNEL_PREFIX
from tests.support.clients import raw
from tests.support.key_trackers import key_changed_event, next_events, track_key

CHANNEL = NOTIFICATION_CHANNEL_PREFIX + b"1"


def test_notification_channel_messages_arrive_intact_and_in_order(make_tracker, node):
    engine, tracker = make_tracker(node.url)
    track_key(tracker, channel=CHANNEL)
    texts = [b"a b", bytes(range(256)), b"x" * 17_000, b"\r\n"]
    for _ in range(2):
        for text in texts:
            raw(node, "PUBLISH", CHANNEL, text)
        assert next_events(tracker, 4) == [(MESSAGE, 0, engine.key_id(CHANNEL), text) for text in texts]


@pytest.mark.parametrize(("channel", "size"), [(b"other", 1), (CHANNEL, MAX_KEY + 1)])
def test_oversized_or_other_channel_message_is_reported_without_its_payload(
    make_tracker, node, channel, size
):
    engine, tracker = make_tracker(node.url)
    track_key(tracker, channel=channel)
    raw(node, "PUBLISH", channel, b"x" * size)
    assert next_events(tracker) == [key_changed_event(engine, channel)]
