"""The first calls of a worker after its server has hung or was replaced."""

import asyncio
import logging
from contextlib import asynccontextmanager, suppress
from functools import partial
from uuid import uuid4

import pytest

import redbolt
import redbolt.asyncio
from redbolt._base.clock import now_ns
from redbolt._clients.discovery import log_new_primary
from redbolt._engine.slot_engine import _MIN_REFRESH_INTERVAL_NS
from redbolt._local.clients import send_command
from redbolt.local import LocalCluster
from tests.support.actors import each_api
from tests.support.clients import eventually, raw
from tests.support.event_loops import eventually_async, on_loop, run_loop_iterations
from tests.support.proxy import FaultProxy
from tests.support.scripted_sentinels import ScriptedSentinel, scripted_service  # noqa: F401

NAME = "{b}order"  # its slot belongs to the first primary


@pytest.fixture
def hung(actors, proxy):
    """A lock whose last call has timed out. The server is still silent."""
    lock = actors.lock_on(proxy.url, timeout=3, node_timeout=0.2)
    eventually(lambda: answers(lock))
    proxy.blackhole()
    with pytest.raises(redbolt.NodesUnavailable):
        lock.acquire(blocking=False)
    return lock


def answers(lock):
    with suppress(redbolt.NodesUnavailable):
        return not lock.locked()
    return False


def is_left_out(lock):
    try:
        lock.locked()
    except redbolt.NodesUnavailable as error:
        return "left out until it answers again" in str(error)
    return False


@pytest.mark.every_case
@pytest.mark.parametrize("closes", [False, True], ids=["idle", "closed"])
def test_server_that_nobody_probes_any_longer_is_tried(hung, proxy, clock, closes):
    if closes:
        redbolt.close()
    eventually(lambda: clock(10) or not hung._lock_engine.unavailable(), 10)
    proxy.clear_faults()
    assert not is_left_out(hung)


@each_api
def test_server_that_is_still_probed_is_left_out(hung):
    assert is_left_out(hung)


def first_primary(server):
    return next(int(row[2][1]) for row in send_command(server, "CLUSTER", "SLOTS") if row[0] == 0)


def wait_until_lookups_end(lock):
    """The last probe's lookup may still run, and would give its outdated answer to the next call."""
    topology = lock._lock_engine._cluster
    topology.refresh()  # waits for a running lookup
    eventually(lambda: now_ns() > topology.refreshed_ns + 2 * _MIN_REFRESH_INTERVAL_NS, 10)


@pytest.mark.slow
@pytest.mark.gate
@each_api
def test_idle_worker_finds_and_logs_the_new_primary_of_a_cluster(actors, clock, caplog):
    caplog.set_level(logging.INFO, "redbolt")
    with LocalCluster(node_timeout=60) as cluster:
        old, *others = cluster
        [new] = [each for each in others if raw(each, "ROLE")[:3:2] == [b"slave", old.port]]
        lock = actors.lock_on(cluster.url, NAME)
        assert not lock.locked()
        assert not caplog.messages

        old.kill()
        for _ in range(3):
            assert not answers(lock)
            clock(1)
        eventually(lambda: clock(60) or not lock._lock_engine.unavailable(), 10)
        wait_until_lookups_end(lock)
        send_command(new, "CLUSTER", "FAILOVER", "TAKEOVER")
        eventually(lambda: all(first_primary(each) == new.port for each in others), 20)

        assert lock.acquire(blocking=False)
        assert raw(new, "EXISTS", NAME)
        lock.release()
        [line] = eventually(lambda: [each for each in caplog.messages if "has changed" in each])
        assert line.endswith(f"the primary has changed from {old.host}:{old.port} to {new.host}:{new.port}")
        redbolt.close()


def test_blocked_log_handler_does_not_hold_up_a_lookup(caplog, background):
    caplog.set_level(logging.INFO, "redbolt")
    with caplog.handler.lock:
        background.submit(log_new_primary, "shop", [("old", 1)], [("new", 2)]).result(10)
    eventually(lambda: caplog.messages == ["shop: the primary has changed from old:1 to new:2"])


@pytest.mark.gate
def test_probe_of_a_hung_primary_does_not_delay_the_move(service, make, clock, monkeypatch):
    monkeypatch.setattr("redbolt._pure.maintenance._MAINTENANCE_TIMEOUT_NS", 600_000_000_000)
    with FaultProxy(service.old) as proxy:
        sentinel = service.sentinels[0]
        sentinel.name_primary(proxy, 1)
        lock = make(service.url(sentinel), node_timeout=0.2)
        eventually(lambda: answers(lock))
        proxy.blackhole()
        opened = proxy.connections
        assert not answers(lock)
        clock(1)  # the silent connection is abandoned, so only the probe waits for the old primary
        eventually(lambda: clock(0.1) or proxy.connections > opened)

        sentinel.fail_over(service.new)

        eventually(lambda: not lock._lock_engine.unavailable())
        assert service.lock(sentinel).locked()


@pytest.mark.gate
def test_move_right_after_a_timeout_costs_at_most_one_more_call(service, make):
    with FaultProxy(service.old) as proxy:
        sentinel = service.sentinels[0]
        sentinel.name_primary(proxy, 1)
        patient = service.lock_on_old(sentinel)
        impatient = make(service.url(sentinel), node_timeout=0.2)
        proxy.blackhole()
        assert not answers(impatient)

        sentinel.fail_over(service.new)

        eventually(lambda: not patient._lock_engine.unavailable())
        with suppress(redbolt.NodesUnavailable):
            assert impatient.locked()
        eventually(lambda: not patient._lock_engine.unavailable())
        assert patient.locked()


def url_of(sentinel):
    return f"sentinel://{sentinel.host}:{sentinel.port}/{sentinel.service}?sentinel_socket_timeout=30"


@asynccontextmanager
async def primary_behind_proxy(old, new, engine_kind):
    """Yield the proxy, its sentinel, and a factory of locks for tasks. Only ``new`` has their key."""
    raw(new, "SET", "name", "other")
    with FaultProxy(old) as proxy, ScriptedSentinel(uuid4().hex, proxy) as sentinel:
        make = partial(redbolt.asyncio.Lock, url_of(sentinel), "name", engine=engine_kind, node_timeout=30)
        assert not await make().locked()
        await eventually_async(sentinel.subscriptions)
        yield proxy, sentinel, make
        redbolt.close()


async def ask_before_held_replies_arrive(lock, proxy):
    """Begin ``locked()``, let the proxy forward what it holds, and return the answer."""
    call = asyncio.create_task(lock.locked())
    await run_loop_iterations(10)
    proxy.clear_faults()
    return await call


@on_loop
async def test_task_still_gets_a_timely_reply_of_the_former_primary(valkeys, engine_kind):
    old, new = valkeys[:2]
    async with primary_behind_proxy(old, new, engine_kind) as (proxy, sentinel, make):
        proxy.hold()
        before_move = asyncio.create_task(make().locked())
        await run_loop_iterations()

        sentinel.fail_over(new)
        await asyncio.to_thread(sentinel.wait_until_heard)

        assert await ask_before_held_replies_arrive(make(), proxy)
        assert not await before_move


@on_loop
async def test_overdue_reply_of_the_former_primary_does_not_fail_a_later_call(valkeys, monkeypatch):
    monkeypatch.setattr("redbolt._pure.connection._SILENCE_TIMEOUT_NS", 600_000_000_000)
    old, new = valkeys[:2]
    async with primary_behind_proxy(old, new, "pure") as (proxy, sentinel, make):
        proxy.hold()
        overdue = asyncio.create_task(make(node_timeout=0.2).locked())
        before_move = asyncio.create_task(make().locked())
        with pytest.raises(redbolt.NodesUnavailable):
            await overdue

        sentinel.fail_over(new)
        await eventually_async(lambda: not make()._lock_engine.unavailable())

        assert await ask_before_held_replies_arrive(make(), proxy)
        assert not await before_move


@on_loop
async def test_call_queued_in_a_blocked_loop_survives_the_move(valkeys, engine_kind, clock, background):
    old, new = valkeys[:2]
    async with primary_behind_proxy(old, new, engine_kind) as (proxy, sentinel, make):

        async def block_and_call():
            sentinel.fail_over(new)
            sentinel.wait_until_heard()
            background.submit(clock, 4).result(10)  # in this thread, it would run the loop's timers
            return await make().locked()

        await asyncio.gather(make().locked(), make().locked())  # the loop now batches its commands
        proxy.delay(0.01, 0.01)

        replies = await asyncio.gather(make(node_timeout=3).locked(), block_and_call())

        assert replies == [False, True]


@on_loop
async def test_redlock_keeps_its_token_on_a_node_that_answers_late_and_moves(valkeys, clock, monkeypatch):
    monkeypatch.setattr("redbolt._pure.connection._SILENCE_TIMEOUT_NS", 600_000_000_000)
    old, new, second, third = valkeys[:4]
    with FaultProxy(old) as proxy, ScriptedSentinel(uuid4().hex, proxy) as sentinel:
        urls = [url_of(sentinel), second.url, third.url]
        lock = redbolt.asyncio.RedLock(urls, "name", 600, renew=False, engine="pure", node_timeout=10)
        raw(second, "SET", "name", "other")
        assert not await lock.locked()  # the others disagree, so the first node has answered
        raw(second, "DEL", "name")
        await eventually_async(sentinel.subscriptions)
        proxy.hold("down")
        await lock.acquire()
        token = await eventually_async(lambda: raw(old, "GET", "name"))
        raw(new, "SET", "name", token, "EX", 600)  # as replication would
        clock(11)

        sentinel.fail_over(new)
        await asyncio.to_thread(sentinel.wait_until_heard)
        await eventually_async(lambda: not lock._lock_engine.unavailable())
        assert await ask_before_held_replies_arrive(lock, proxy)

        raw(second, "DEL", "name")
        assert await lock.extend(600)
        await lock.release()
        redbolt.close()
