"""What the queue on the server needs of an engine: the text of messages, and a short first lease."""

import pytest

from redbolt._base.clock import now_ns
from redbolt._engine import MAILBOX, MAX_KEY, MESSAGE, Settings
from redbolt._redis.commands import EXTEND
from tests.support.clients import eventually, raw
from tests.support.key_trackers import LIMIT, S, armed, changed, heard
from tests.support.requests import Grant

CHANNEL = MAILBOX + b"1"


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


def test_a_short_first_lease_is_renewed_after_a_third_of_it(engine_of, node, clock):
    engine, now = engine_of(node.url), now_ns()
    raw(node, "SET", "name", "token", "EX", 60)
    renewal = engine.renew(
        b"name",
        b"token",
        Settings(3_000_000, 1, 30 * S, LIMIT, renew=EXTEND, restore=None),
        Grant(1, now, now + 60 * S),
        (1 << 63) - 1,
        engine.wake_event(),
    )
    assert renewal.valid_until_ns == now + 60 * S
    clock(21)
    eventually(lambda: renewal.renewed == 1)
    assert renewal.valid_until_ns > now + 2_900 * S
    assert raw(node, "TTL", "name") > 2_900
