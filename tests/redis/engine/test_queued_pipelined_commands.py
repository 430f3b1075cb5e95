"""A request with pipelined commands may be queued on the connection of another thread."""

from redbolt._redis.protocol.commands import RELEASE
from redbolt._redis.protocol.packing import pack_command
from tests.support.clients import eventually, raw
from tests.support.proxy import FaultProxy
from tests.support.requests import KEY, TOKEN, InBackground, attempt


def test_replies_stay_matched_after_a_queued_request_with_pipelined_commands(engine_of, valkey):
    """If the engine did not expect the pipelined ECHO's reply, it would match that reply to the next command
    or close the connection.
    """

    def connections():
        return {
            line.split()[0] for line in raw(valkey, "CLIENT", "LIST").splitlines() if b"name=shop" in line
        }

    with FaultProxy(valkey) as proxy:
        engine = engine_of(f"{proxy.url}?client_name=shop")
        attempt(engine, b"warm up", b"warm up", limit=5)
        before = connections()
        proxy.hold("down")
        writing = InBackground(lambda: attempt(engine, limit=20))
        eventually(lambda: raw(valkey, "EXISTS", KEY))
        engine.request(engine.votes(pack_command((b"ECHO", b"more")), 1), RELEASE, KEY, (TOKEN,), 1, 10**9)
        eventually(lambda: not raw(valkey, "EXISTS", KEY))
        proxy.clear_faults()
        writing.result()
        eventually(lambda: not engine.pending(TOKEN))
        assert attempt(engine, b"next", b"next", limit=5).yes == 1
        assert before <= connections()
