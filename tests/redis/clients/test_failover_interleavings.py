"""A connection leaves the old primary, whatever it is doing when the sentinels announce a failover.

The old primary keeps answering, so only the announcement can move a connection. The key exists only on the
new primary, so ``locked()`` shows which server has answered.
"""

import asyncio
import uuid

import pytest
import redis.sentinel

import redbolt
import redbolt.asyncio
from redbolt._redis.clients.sentinel import SentinelPrimary
from redbolt._redis.engine import sentinel_failover
from redbolt._redis.engine.contract import HEALTH_CHECK_IDLE_NS
from redbolt._redis.pure.connection import Connection
from tests.support.client_limit import client_limit
from tests.support.clients import eventually, raw
from tests.support.event_loops import eventually_async
from tests.support.owners import TaskOwner, ThreadOwner
from tests.support.proxy import FaultProxy

pytestmark = pytest.mark.every_case
each_phase = pytest.mark.parametrize("phase", ["handshake", "request", "health check"])
IDLE_SECONDS = HEALTH_CHECK_IDLE_NS / 1e9 + 1


class Failover:
    """Two servers, and a stand-in for the sentinels that name one of them."""

    def __init__(self, old, new):
        self.old, self.new, self.primary = old, new, old
        self.lookups = []  # those that have found the new primary
        self.name = uuid.uuid4().hex  # so that no earlier test's engine looks up this primary

    def find(self):
        primary = self.primary
        if primary is self.new:
            self.lookups.append(primary)
        return primary.host, primary.port

    def lock(self, api, kind):
        """Return a lock whose connections have a handshake, because they have a name."""
        options = {"redis_connect_func": lambda conn: conn.on_connect()} if kind == "custom" else {}
        sentinel = redis.sentinel.Sentinel([(self.new.host, self.new.port)])
        client = sentinel.master_for(self.name, client_name="shop", **options)
        return api.Lock(client, "name", engine="pure" if kind == "custom" else kind, node_timeout=30)

    def announce(self, lock):
        """Announce the new primary, and wait until the engine knows its address."""
        self.primary = self.new
        for count in (1, 2):  # a lookup begins only when the previous one has ended
            sentinel_failover._move_engines(lock._lock_engine.nodes[0].discovery)
            eventually(lambda count=count: len(self.lookups) >= count, 30)
        if redbolt.engine(lock).name == "pure":
            # Each lookup marks outdated connections as it ends. A late one would hide a lost mark.
            eventually(lambda: lock._lock_engine._nodes[0].resolver._running_lookup.done, 30)

    def announce_during_a_call(self, caller, lock):
        """Announce the new primary while the next reply of the old one is on its way."""
        self.old.hold("down")
        call = caller.start(lock.locked)
        eventually(lambda: any(link.down.queue for link in list(self.old._links)), 30)
        self.announce(lock)
        self.old.clear_faults()
        call.result(60)


@pytest.fixture
def failover(valkeys, monkeypatch):
    raw(valkeys[1], "SET", "name", "other")
    with FaultProxy(valkeys[0]) as old:
        failover = Failover(old, valkeys[1])
        monkeypatch.setattr(SentinelPrimary, "find", failover.find)
        yield failover
        redbolt.close()


@pytest.fixture(params=[ThreadOwner, TaskOwner], ids=["threads", "tasks"])
def caller(request):
    with request.param() as caller:
        yield caller


def is_on_new_primary(caller, lock):
    return caller.start(lock.locked).result(60).result


def check_failover_during(phase, failover, caller, kind, clock):
    lock = failover.lock(caller.locks, kind)
    if phase != "handshake":
        assert not is_on_new_primary(caller, lock)
    if phase == "health check":
        clock(IDLE_SECONDS)
    failover.announce_during_a_call(caller, lock)
    assert is_on_new_primary(caller, lock)


@each_phase
def test_failover_during_a_call_is_followed(failover, caller, engine_kind, phase, clock):
    check_failover_during(phase, failover, caller, engine_kind, clock)


@each_phase
def test_failover_during_a_call_is_followed_by_a_custom_connection(failover, caller, phase, clock):
    check_failover_during(phase, failover, caller, "custom", clock)


@pytest.mark.parametrize("fails_over", [True, False])
def test_a_borrowed_socket_is_replaced_only_after_a_failover(
    failover, caller, engine_kind, valkeys, clock, fails_over
):
    """At the connection limit, the caller borrows an event loop's socket, and later checks its health."""

    def rejected_connections():
        return raw(valkeys[0], "INFO", "stats")["rejected_connections"]

    rejected_before = rejected_connections()
    lock = failover.lock(caller.locks, engine_kind)
    with TaskOwner() as lender:
        assert not is_on_new_primary(lender, failover.lock(lender.locks, engine_kind))
        with client_limit(valkeys[0].url):
            assert not is_on_new_primary(caller, lock)
        connections = failover.old.connections
        assert rejected_connections() > rejected_before

        clock(IDLE_SECONDS)
        if fails_over:
            failover.announce_during_a_call(caller, lock)
        assert is_on_new_primary(caller, lock) == fails_over
        assert failover.old.connections == connections


def test_failover_just_after_a_delayed_connect_is_followed(failover, caller, monkeypatch):
    """The pure engine extends the deadline of a connect during which the process was delayed."""
    start_handshake, connects = Connection.start_handshake, []

    def start_after_delay(conn):
        if conn.node in lock._lock_engine._nodes:
            conn._extended_phases.clear()  # a real delay may have used up the extension
            connects.append(conn.extend_connect_timeout(3600 * 10**9))
        start_handshake(conn)

    lock = failover.lock(caller.locks, "pure")
    monkeypatch.setattr(Connection, "start_handshake", start_after_delay)
    assert not is_on_new_primary(caller, lock)
    assert not is_on_new_primary(caller, lock)
    assert connects == [True]  # without a failover, the connection is kept

    failover.announce(lock)
    assert is_on_new_primary(caller, lock)


def test_failover_is_followed_by_an_event_loop_that_always_awaits_a_reply(failover, engine_kind):
    async def main():
        lock = failover.lock(redbolt.asyncio, engine_kind)
        assert not await lock.locked()
        failover.old.delay(down=0.2)
        calls = []

        def call_again():
            calls.append(asyncio.ensure_future(lock.locked()))
            return [call.result() for call in calls if call.done()]

        await eventually_async(call_again)
        announcement = asyncio.create_task(asyncio.to_thread(failover.announce, lock))
        await eventually_async(lambda: any(call_again()), 10)
        await asyncio.gather(announcement, *calls)

    asyncio.run(main())
