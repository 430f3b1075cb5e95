"""The first calls of a worker after its server has hung or was replaced."""

import asyncio
import gc
import logging
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial

import pytest

import redbolt
import redbolt.asyncio
from redbolt._base.clock import now_ns
from redbolt._redis.clients.discovery import log_new_primary
from redbolt._redis.engine.slot_engine import _MIN_REFRESH_INTERVAL_NS
from redbolt._tools.local.clients import send_command
from redbolt.local import LocalCluster
from tests.support.actors import each_api
from tests.support.clients import eventually, raw
from tests.support.event_loops import eventually_async, on_loop, run_loop_iterations
from tests.support.proxy import FaultProxy
from tests.support.scripted_sentinels import Service, scripted_service  # noqa: F401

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
    monkeypatch.setattr("redbolt._redis.pure.maintenance._MAINTENANCE_TIMEOUT_NS", 600_000_000_000)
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
def test_move_right_after_a_timeout_costs_at_most_one_more_call(service, make, engine_kind, request):
    with FaultProxy(service.old) as proxy:
        sentinel = service.sentinels[0]
        sentinel.name_primary(proxy, 1)
        patient = service.lock_on_old(sentinel)
        impatient = make(service.url(sentinel), node_timeout=0.2)
        proxy.blackhole()
        assert not answers(impatient)

        sentinel.fail_over(service.new)

        eventually(lambda: not patient._lock_engine.unavailable())
        if engine_kind == "pure" and request.node.callspec.params["make"] == "tasks":
            with suppress(redbolt.NodesUnavailable):
                assert impatient.locked()
            eventually(lambda: not patient._lock_engine.unavailable())
        assert patient.locked()


@asynccontextmanager
async def primary_behind_proxy(servers, engine_kind):
    """Yield a `Service` of locks for tasks, its first sentinel, and the proxy that this sentinel names."""
    make = partial(redbolt.asyncio.Lock, name="name", engine=engine_kind)
    with ExitStack() as stack:
        service = Service(servers, make, stack)
        sentinel = service.sentinels[0]
        proxy = stack.enter_context(FaultProxy(service.old))
        sentinel.name_primary(proxy, 1)
        assert not await service.lock(sentinel).locked()
        await eventually_async(sentinel.subscriptions)
        yield service, sentinel, proxy
        redbolt.close()


@pytest.fixture
def silent_connections_stay(monkeypatch):
    """The pure engine keeps a silent connection, however slowly the test runs."""
    monkeypatch.setattr("redbolt._redis.pure.connection._SILENCE_TIMEOUT_NS", 600_000_000_000)


async def move(lock, sentinel, primary):
    """Fail over, and wait until the lock's process knows it and no longer skips the node."""
    sentinel.fail_over(primary)
    await asyncio.to_thread(sentinel.wait_until_heard)
    await run_loop_iterations()  # a callback tells the loop, and `to_thread` can return without yielding
    await eventually_async(lambda: not lock._lock_engine.unavailable())


async def call_before_held_data_arrives(call, proxy):
    """Begin a call, let the proxy forward what it holds, and return the call's result."""
    task = asyncio.create_task(call)
    await run_loop_iterations(10)
    proxy.clear_faults()
    return await task


@on_loop
async def test_task_still_gets_a_timely_reply_of_the_former_primary(valkeys, engine_kind):
    async with primary_behind_proxy(valkeys, engine_kind) as (service, sentinel, proxy):
        lock = service.lock(sentinel)
        proxy.hold()
        before_move = asyncio.create_task(lock.locked())
        await run_loop_iterations()

        await move(lock, sentinel, service.new)

        assert await call_before_held_data_arrives(lock.locked(), proxy)
        assert not await before_move


@pytest.mark.usefixtures("silent_connections_stay")
@on_loop
async def test_overdue_reply_of_the_former_primary_does_not_fail_a_later_call(valkeys):
    async with primary_behind_proxy(valkeys, "pure") as (service, sentinel, proxy):
        lock = service.lock(sentinel)
        impatient = redbolt.asyncio.Lock(service.url(sentinel), "name", engine="pure", node_timeout=0.2)
        proxy.hold()
        overdue = asyncio.create_task(impatient.locked())
        before_move = asyncio.create_task(lock.locked())
        with pytest.raises(redbolt.NodesUnavailable):
            await overdue

        await move(lock, sentinel, service.new)

        assert await call_before_held_data_arrives(lock.locked(), proxy)
        assert not await before_move


@pytest.mark.usefixtures("silent_connections_stay")
@on_loop
async def test_extension_after_a_move_does_not_overtake_an_overdue_one(valkeys, clock):
    async with primary_behind_proxy(valkeys, "pure") as (service, sentinel, proxy):
        url = service.url(sentinel)
        lock = redbolt.asyncio.Lock(url, "name", 100, renew=False, engine="pure", node_timeout=10)
        await lock.acquire()
        await lock.extend(100, replace_ttl=True)  # loads the script
        proxy.hold()
        delayed = asyncio.create_task(lock.extend(100, replace_ttl=True))
        await run_loop_iterations(10)
        clock(11)
        with pytest.raises(redbolt.NodesUnavailable):
            await delayed

        await move(lock, sentinel, service.old)  # the same server, without the proxy

        later = asyncio.create_task(lock.extend(600, replace_ttl=True))
        await asyncio.wait([later], timeout=0.2)  # the time in which it could overtake
        proxy.clear_faults()
        await later
        await eventually_async(lambda: not lock._lock_engine.pending(lock.lease.token))
        assert raw(service.old, "TTL", "name") > 100
        await lock.release()


@on_loop
async def test_extension_after_a_move_does_not_overtake_a_cancelled_one(valkeys, engine_kind):
    async with primary_behind_proxy(valkeys, engine_kind) as (service, sentinel, proxy):
        url = service.url(sentinel)
        lock = redbolt.asyncio.Lock(url, "name", 100, renew=False, engine=engine_kind, node_timeout=30)
        await lock.acquire()
        await lock.extend(100, replace_ttl=True)  # loads the script
        proxy.hold()
        replies = proxy.replies
        cancelled = asyncio.create_task(lock.extend(100, replace_ttl=True))
        await run_loop_iterations(10)
        assert cancelled.cancel()
        await asyncio.wait([cancelled])
        del cancelled  # its traceback would keep the old connections in use
        gc.collect()

        await move(lock, sentinel, service.old)  # the same server, without the proxy

        later = asyncio.create_task(lock.extend(600, replace_ttl=True))
        await asyncio.wait([later], timeout=0.2)  # the time in which it could overtake
        assert not later.done()
        proxy.clear_faults()
        await later
        await eventually_async(lambda: proxy.replies > replies, what="the cancelled one has arrived")
        assert raw(service.old, "TTL", "name") > 100
        await lock.release()


@on_loop
async def test_new_call_does_not_wait_for_the_former_primary(valkeys, engine_kind, clock):
    async with primary_behind_proxy(valkeys, engine_kind) as (service, sentinel, proxy):
        lock = service.lock(sentinel)
        proxy.hold()
        before_move = asyncio.create_task(lock.locked())
        await run_loop_iterations()

        await move(lock, sentinel, service.new)

        assert await lock.locked()
        assert not before_move.done()
        proxy.clear_faults()
        assert not await before_move
        clock(61)
        await eventually_async(lambda: proxy.open_connections == 0)


@on_loop
async def test_waiter_from_before_the_move_leaves_the_former_primary(valkeys, engine_kind, clock):
    async with primary_behind_proxy(valkeys, engine_kind) as (service, sentinel, proxy):
        new_lock = partial(redbolt.asyncio.Lock, service.url(sentinel), engine=engine_kind, node_timeout=600)
        raw(service.old, "SET", "busy", "another holder")
        waiter = new_lock("busy", waiting="polling", sleep=20)
        waiting = asyncio.create_task(waiter.acquire())
        await eventually_async(lambda: waiter._wait_queue.waiters)
        for _ in range(3):  # until the waiter sleeps
            assert await waiter.locked()
        proxy.hold()
        in_flight = asyncio.create_task(new_lock("other").locked())
        await run_loop_iterations()

        await move(waiter, sentinel, service.new)

        clock(40)
        await eventually_async(lambda: raw(service.new, "EXISTS", "busy"), 10)
        assert await waiting
        assert not in_flight.done()
        proxy.clear_faults()
        await in_flight


@on_loop
async def test_attempt_that_is_cancelled_after_the_move_is_undone(valkeys, engine_kind):
    async with primary_behind_proxy(valkeys, engine_kind) as (service, sentinel, proxy):
        lock = redbolt.asyncio.Lock(service.url(sentinel), "other", 600, engine=engine_kind, node_timeout=600)
        proxy.hold("down")
        attempt = asyncio.create_task(lock.acquire())
        await eventually_async(lambda: raw(service.old, "EXISTS", "other"))

        await move(lock, sentinel, service.new)

        attempt.cancel()
        await eventually_async(lambda: not raw(service.old, "EXISTS", "other"))
        proxy.clear_faults()


@on_loop
async def test_request_that_outlasts_a_minute_at_the_former_primary_gets_its_reply(
    valkeys, engine_kind, clock
):
    async with primary_behind_proxy(valkeys, engine_kind) as (service, sentinel, proxy):
        lock = redbolt.asyncio.Lock(service.url(sentinel), "name", 900, engine=engine_kind, node_timeout=600)
        proxy.hold()
        in_flight = asyncio.create_task(lock.locked())
        await run_loop_iterations()
        await move(lock, sentinel, service.new)

        clock(61)
        assert await lock.locked()
        await run_loop_iterations(10)
        proxy.clear_faults()
        assert not await in_flight


@on_loop
async def test_call_queued_in_a_blocked_loop_survives_the_move(valkeys, engine_kind, clock, background):
    async with primary_behind_proxy(valkeys, engine_kind) as (service, sentinel, proxy):
        lock = service.lock(sentinel)
        queued = redbolt.asyncio.Lock(service.url(sentinel), "name", engine=engine_kind, node_timeout=3)

        async def block_and_call():
            sentinel.fail_over(service.new)
            sentinel.wait_until_heard()
            background.submit(clock, 4).result(10)  # in this thread, it would run the loop's timers
            return await lock.locked()

        await asyncio.gather(lock.locked(), lock.locked())  # the loop now batches its commands
        proxy.delay(0.01, 0.01)

        replies = await asyncio.gather(queued.locked(), block_and_call())

        assert replies == [False, True]


@pytest.mark.usefixtures("silent_connections_stay")
@on_loop
async def test_redlock_keeps_its_token_on_a_node_that_answers_late_and_moves(valkeys, clock):
    second, third = valkeys[2:4]
    async with primary_behind_proxy(valkeys, "pure") as (service, sentinel, proxy):
        urls = [service.url(sentinel), second.url, third.url]
        lock = redbolt.asyncio.RedLock(urls, "name", 600, renew=False, engine="pure", node_timeout=10)
        raw(second, "SET", "name", "other")
        assert not await lock.locked()  # the others disagree, so the first node has answered
        raw(second, "DEL", "name")
        proxy.hold("down")
        await lock.acquire()
        token = await eventually_async(lambda: raw(service.old, "GET", "name"))
        raw(service.new, "SET", "name", token, "EX", 600)  # as replication would
        clock(11)

        await move(lock, sentinel, service.new)
        assert await call_before_held_data_arrives(lock.locked(), proxy)

        raw(second, "DEL", "name")
        assert await lock.extend(600)
        await lock.release()
