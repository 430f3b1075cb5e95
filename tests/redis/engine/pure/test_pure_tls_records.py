"""The watchdog of the pure engine reads replies that arrive together, each in a TLS record of its own."""

import pytest

import redbolt
from redbolt._redis.pure.node_state import NodeState
from tests.redis.engine.pure.helpers import engine_of
from tests.support.clients import eventually
from tests.support.proxy import FaultProxy
from tests.support.tls import Certificate, TlsProxy

pytestmark = [pytest.mark.optional, pytest.mark.gate]  # needs the openssl command

TOKENS = [b"token %d" % number for number in range(8)]


def test_replies_that_wait_in_several_records_are_not_overdue(valkey, tmp_path, clock, monkeypatch):
    timeouts = []
    monkeypatch.setattr(NodeState, "mark_unresponsive", lambda node, cause: timeouts.append(cause))
    monkeypatch.setattr("redbolt._redis.pure.maintenance._MAINTENANCE_TIMEOUT_NS", 30_000_000_000)
    with TlsProxy(valkey, Certificate(tmp_path)) as front, FaultProxy((front.host, front.port)) as proxy:
        url = front.url.replace(f":{front.port}", f":{proxy.port}")
        assert not redbolt.Lock(url, "name", engine="pure", node_timeout=30, replicas=0).locked()
        engine = engine_of(url)
        (link,) = proxy._links
        proxy.hold("down")
        for count, token in enumerate(TOKENS, 1):
            engine.undo(b"name", token)
            eventually(lambda count=count: len(link.down.queue) >= count)

        with engine._pool.lock:  # the watchdog runs next when all replies have arrived, and are due
            proxy.clear_faults()
            eventually(lambda: not link.down.queue)
            clock(31)
        eventually(lambda: not any(map(engine.pending, TOKENS)))

        assert timeouts == []
        redbolt.close()
