"""A connection that ends in a key tracker's handshake: once by a fault, or every time by a proxy."""

from urllib.parse import urlsplit

import pytest

from redbolt._engine.contract import CLOSED_IN_HANDSHAKE, NODE_READY, TRACKING_LOST
from tests.support.key_trackers import LIMIT, heard
from tests.support.proxy import FaultProxy
from tests.support.twemproxy import HOST, sharding_proxy


def tracked(watch):
    watch.track(b"name", 1, LIMIT)
    return heard(watch)[0][::3]


@pytest.mark.parametrize("command", ["HELLO", "CLIENT"])
def test_each_reset_costs_a_second(watching, valkey, clock, command):
    with FaultProxy(valkey) as proxy:
        _, watch = watching(proxy.url)
        for _ in range(3):
            proxy.drop_reply(command, then="reset")
            assert tracked(watch) == (TRACKING_LOST, CLOSED_IN_HANDSHAKE)
            clock(1)
            assert tracked(watch) == (NODE_READY, 0)
            proxy.reset_connections()
            assert heard(watch) == [(TRACKING_LOST, 0, 0, 0)]


@pytest.mark.optional
@pytest.mark.gate
def test_twemproxy_is_asked_six_times_in_five_minutes(watching, valkey, clock, tmp_path):
    with sharding_proxy([valkey], tmp_path) as url, FaultProxy((HOST, urlsplit(url).port)) as proxy:
        _, watch = watching(proxy.url)
        for _ in range(200):
            last = tracked(watch)
            clock(1)
        assert (last, proxy.connections) == ((TRACKING_LOST, 1), 6)
