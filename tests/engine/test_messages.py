"""What the queue on the server needs of an engine: the text of messages."""

import pytest

from redbolt._engine.contract import MAX_KEY, MESSAGE, NOTIFICATION_CHANNEL_PREFIX
from tests.support.clients import raw
from tests.support.key_trackers import armed, changed, heard

CHANNEL = NOTIFICATION_CHANNEL_PREFIX + b"1"


def test_messages_to_a_mailbox_arrive_whole_and_in_order(watching, node):
    engine, tracker = watching(node.url)
    armed(tracker, channel=CHANNEL)
    texts = [b"a b", bytes(range(256)), b"x" * 17_000, b"\r\n"]
    for _ in range(2):
        for text in texts:
            raw(node, "PUBLISH", CHANNEL, text)
        assert heard(tracker, 4) == [(MESSAGE, 0, engine.key_id(CHANNEL), text) for text in texts]


@pytest.mark.parametrize(("channel", "size"), [(b"other", 1), (CHANNEL, MAX_KEY + 1)])
def test_other_messages_only_report_a_change(watching, node, channel, size):
    engine, tracker = watching(node.url)
    armed(tracker, channel=channel)
    raw(node, "PUBLISH", channel, b"x" * size)
    assert heard(tracker) == [changed(engine, channel)]
