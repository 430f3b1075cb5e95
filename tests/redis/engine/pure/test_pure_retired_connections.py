"""A retired connection shares its mutex with the connection set that it came from."""

from redbolt._redis.protocol.commands import SET_TTL
from redbolt._redis.protocol.quorum import GRANTED
from tests.redis.engine.pure.helpers import engine_of
from tests.support.clients import SLACK, eventually, raw
from tests.support.requests import TOKEN, InBackground, attempt, send_request, warmed_up


def test_watchdog_does_not_wait_for_a_sender_when_a_retired_connection_gets_a_reply(valkey, proxy, clock):
    """Handling NOSCRIPT takes the set's mutex. A signal handler may have interrupted the thread that holds
    it, and then needs the pool's mutex to use a lock.
    """
    engine = warmed_up(engine_of(proxy.url), SET_TTL)
    pool = engine._pool
    assert attempt(engine, lease=60).verdict == GRANTED
    [conn] = pool.connections

    raw(valkey.url, "SCRIPT", "FLUSH")
    proxy.hold("up")
    assert send_request(engine, SET_TTL, TOKEN, b"60000", limit=0.01).verdict != GRANTED
    clock(5)
    eventually(lambda: conn in pool.retired)
    conn.until_ns += 60 * 10**9  # do not close it before the reply, however slow the machine is

    with conn.conn_set.lock:  # as in the middle of a send
        sent = proxy.bytes_down
        proxy.clear_faults()
        eventually(lambda: proxy.errors[b"NOSCRIPT"] and proxy.bytes_down > sent)
        InBackground(pool.maintenance.do_work).result()
        assert pool.lock.acquire(timeout=5 * SLACK)
        pool.lock.release()
    eventually(lambda: conn not in pool.retired)
