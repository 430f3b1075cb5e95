"""A proxy answers with an error of its own, although its server has executed the command."""

import pytest
from redis import Redis, ResponseError

from redbolt import NodesUnavailable
from redbolt.compat.redis_py import Lock
from tests.redis.engine.test_unknown_errors import Proxy
from tests.support.actors import APIS, Actors
from tests.support.clients import eventually, raw
from tests.support.resp import error

CALLS = {
    "count_down": ("CountDownLatch", lambda latch: latch.count_down(), b"4"),
    "release": ("PlainSemaphore", lambda permits: permits.release(), b"6"),
    # The failed acquire is undone, so the counter returns to 5.
    "acquire": ("PlainSemaphore", lambda permits: permits.acquire(blocking=False), b"5"),
}


class FailingProxy(Proxy):
    """A proxy that replaces the first successful script reply with an error."""

    has_failed = False

    def __init__(self, server):
        super().__init__(server, {"HELLO": "ERR unknown command"})

    def _forward(self, argv):
        reply = super()._forward(argv)
        if self.has_failed or not argv[0].startswith(b"EVAL") or reply.startswith(b"-"):
            return reply
        self.has_failed = True
        return error("ERR backend failed")


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("name", CALLS)
def test_counter_update_is_not_applied_twice_after_a_proxy_error(engine_kind, valkey, api, name):
    kind, call, expected = CALLS[name]
    with FailingProxy(valkey) as proxy:
        direct, proxied = Actors(api, engine_kind, valkey), Actors(api, engine_kind, proxy)
        do = direct.new().do
        raw(valkey, "SET", "name", 5)
        do(lambda: call(direct.latch(kind)))  # load the script into the server
        raw(valkey, "SET", "name", 5)
        with pytest.raises(NodesUnavailable, match="backend failed"):
            do(lambda: call(proxied.latch(kind)))
        eventually(lambda: raw(valkey, "GET", "name") == expected)
        direct.close()


def test_compat_extend_is_not_applied_twice_after_a_proxy_error(engine_kind, valkey, monkeypatch):
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    with FailingProxy(valkey) as proxy, Redis.from_url(valkey.url) as direct:
        first = Lock(direct, "other", 100)
        assert first.acquire()
        assert first.extend(100)  # load the script into the server
        lock = Lock(Redis.from_url(proxy.url, protocol=2), "name", 100)
        assert lock.acquire()
        with pytest.raises(ResponseError, match="backend failed"):
            lock.extend(100)
    assert 100 < raw(valkey, "TTL", "name") <= 200
