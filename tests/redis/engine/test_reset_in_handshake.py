"""Disconnects during a key tracker's handshake: occasional faults, and a proxy that always hangs up."""

from urllib.parse import urlsplit

import pytest

from redbolt._redis.engine.contract import CLOSED_IN_HANDSHAKE, NODE_READY, TRACKING_LOST
from tests.support.key_trackers import LONG_TIMEOUT_NS, next_events
from tests.support.proxy import FaultProxy
from tests.support.twemproxy import HOST, sharding_proxy


def track_once(tracker):
    tracker.track(b"name", 1, LONG_TIMEOUT_NS)
    return next_events(tracker)[0][::3]


@pytest.mark.parametrize("command", ["HELLO", "CLIENT"])
def test_tracking_is_retried_a_second_after_each_reset_in_the_handshake(make_tracker, valkey, clock, command):
    with FaultProxy(valkey) as proxy:
        _, tracker = make_tracker(proxy.url)
        for _ in range(3):
            proxy.drop_reply(command, then="reset")
            assert track_once(tracker) == (TRACKING_LOST, CLOSED_IN_HANDSHAKE)
            clock(1)
            assert track_once(tracker) == (NODE_READY, 0)
            proxy.reset_connections()
            assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]


@pytest.mark.optional
@pytest.mark.gate
def test_tracker_backs_off_to_six_connects_if_twemproxy_always_hangs_up(
    make_tracker, valkey, clock, tmp_path
):
    with sharding_proxy([valkey], tmp_path) as url, FaultProxy((HOST, urlsplit(url).port)) as proxy:
        _, tracker = make_tracker(proxy.url)
        for _ in range(200):
            last = track_once(tracker)
            clock(1)
        assert (last, proxy.connections) == ((TRACKING_LOST, 1), 6)
