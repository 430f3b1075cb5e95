"""Quick tests for mutants that otherwise only slow tests, or a few cases of a large table, would kill."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, suppress

import pytest

import redbolt
import redbolt.asyncio
from redbolt._engine.listener import Listener
from tests.programs import expect, program, tell
from tests.support.clients import SLACK, eventually, raw
from tests.support.event_loops import on_loop, soon
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.waiters import Waiters, nothing_left, token_on
from tests.support.waiting import FOREIGN, NAME, Deployment, take_and_release

PATIENT = 5 * SLACK  # a node timeout that a busy machine does not reach


@pytest.fixture
def one(engine_kind, valkeys):
    with Deployment("Lock", engine_kind, list(valkeys)) as deployment:
        yield deployment


def test_a_release_does_not_delete_the_token_of_another_client(one):
    lock = one.lock()
    assert lock.acquire()
    one.take()
    with pytest.raises(redbolt.LockLost):
        lock.release()
    assert token_on(one.servers[0]) == FOREIGN.encode()


def test_two_of_four_nodes_do_not_grant_a_lock(engine_kind, valkeys):
    servers = list(valkeys)[:4]
    for server in servers[:2]:
        raw(server, "SET", NAME, FOREIGN)
    lock = redbolt.RedLock(
        [server.url for server in servers], NAME, 30, node_timeout=PATIENT, engine=engine_kind
    )
    assert not lock.acquire(blocking=False)


def test_a_hand_off_that_only_a_minority_accepts_is_undone(engine_kind, valkeys):
    with Deployment("RedLock", engine_kind, list(valkeys)) as five:
        lock, waiters = five.lock(node_timeout=PATIENT), Waiters(five.lock)
        assert lock.acquire()
        lock.release()  # all connections are open now
        assert lock.acquire()
        assert lock.lease.token  # a token that was read is replaced at the hand-off
        waiters.join(0)
        for server in five.in_order()[:3]:
            raw(server, "SET", NAME, FOREIGN)
        with suppress(redbolt.LockLost):  # depends on which nodes answer first
            lock.release()
        nothing_left(five.in_order()[3:])
        assert waiters.served == []
        for server in five.in_order()[:3]:  # on the others, the key may be the waiter's by now
            raw(server, "DEL", NAME)
        waiters.end()


def test_a_hand_off_does_not_overwrite_the_token_of_another_client(one):
    lock, waiters = one.lock(), Waiters(one.lock)
    assert lock.acquire()
    assert lock.lease.token  # a token that was read is replaced at the hand-off
    waiters.join(0)
    one.take()
    with pytest.raises(redbolt.LockLost):
        lock.release()
    assert token_on(one.servers[0]) == FOREIGN.encode()
    one.free()
    waiters.end()


def test_a_key_that_a_hand_off_restored_is_deleted_by_the_next_release(engine_kind, valkeys):
    forgetful, *others = servers = list(valkeys)[:3]
    with ExitStack() as stack:
        proxies = [stack.enter_context(FaultProxy(server)) for server in others]
        urls = [node.url for node in (forgetful, *proxies)]
        lock = redbolt.RedLock(urls, NAME, 30, node_timeout=PATIENT, engine=engine_kind)

        def succeed():
            with lock:
                eventually(lambda: token_on(forgetful) == lock.lease.token, what="the key is restored")

        for proxy in proxies:
            proxy.delay(down=0.05 * SLACK)  # the forgetful node answers before the quorum does
        assert lock.acquire()
        eventually(lambda: all(token_on(server) == lock.lease.token for server in servers))
        raw(forgetful, "DEL", NAME)
        successor = InBackground(succeed)
        eventually(lambda: lock._queue.waiters)
        lock.release()
        successor.result()
        nothing_left(servers)


def test_a_change_of_the_key_does_not_give_a_waiter_the_lock(one):
    one.take()
    lock = one.lock()
    waiter = InBackground(lambda: lock.acquire(blocking_timeout=0.3 * SLACK))
    eventually(one.looks, what="it listens")
    one.renew()
    assert waiter.result() is False


def test_a_waiter_whose_listener_never_answers_tries_all_the_same(one, monkeypatch, clock):
    monkeypatch.setattr(Listener, "track", lambda *arguments: None)
    one.take()
    lock = one.lock(waiting="tracking")
    waiter = InBackground(lambda: take_and_release(lock))
    eventually(lambda: lock.waiting.reason == "it was asked for")
    one.free()
    clock(1)
    assert waiter.result(5).granted


def test_the_lease_of_a_thread_that_has_ended_is_not_renewed(one, clock):
    def acquire(name):
        lock = redbolt.Lock(one.urls[0], name, engine=one.engine_kind)
        assert lock.acquire()
        one.renew(10_000, name)
        return lock, lock.lease

    _still_referenced = InBackground(lambda: acquire(NAME)).result()
    clock(2)
    witness, _ = acquire("witness")
    clock(11)
    eventually(lambda: raw(one.servers[0], "PTTL", "witness") > 10_000, what="a later lease is renewed")
    assert raw(one.servers[0], "PTTL", NAME) <= 10_000
    witness.release()


def test_a_release_reports_a_loss_even_if_the_token_is_back(one, clock):
    lock = redbolt.Lock(one.urls[0], NAME, engine=one.engine_kind)
    assert lock.acquire()
    token = token_on(one.servers[0])
    one.free()
    clock(11)
    assert lock.lost.wait(PATIENT)
    one.take(token=token.decode())
    with pytest.raises(redbolt.LockLost, match=lock.lost.reason):
        lock.release()


@pytest.mark.timing
@pytest.mark.every_case
def test_a_failed_connect_delays_the_connects_of_other_locks(engine_kind, valkey, clock):
    with FaultProxy(valkey) as proxy:
        first, second = (
            redbolt.Lock(f"{proxy.url}/{db}", NAME, node_timeout=0.1, engine=engine_kind) for db in (0, 1)
        )
        proxy.refuse()
        clock(100)
        with pytest.raises(redbolt.NodesUnavailable):
            first.acquire(blocking=False)
        clock(-100)  # the back-off now outlasts the test
        proxy.accept()
        with pytest.raises(redbolt.NodesUnavailable):
            second.acquire(blocking=False)
        assert proxy.connections == 0


def test_an_exiting_process_finishes_a_handshake_to_send_its_undo(engine_kind, valkey):
    how = "with a delete that nobody waits for on new connections"
    with FaultProxy(valkey) as proxy:
        with program("ends", "end", urls=[f"{proxy.url}/1"], engine_kind=engine_kind, how=how) as process:
            expect(process, "held")
            assert raw(valkey, "INFO", "keyspace")
            proxy.delay(down=0.01)  # the exit waits for 0.1 s at most
            tell(process)
            assert process.communicate(timeout=PATIENT) == ("", "")
        eventually(lambda: not raw(valkey, "INFO", "keyspace"), 1, "the key is deleted")


@on_loop
async def test_an_acquire_that_is_cancelled_before_its_reply_is_undone(engine_kind, valkey):
    with FaultProxy(valkey) as proxy:
        lock = redbolt.asyncio.Lock(proxy.url, NAME, 30, node_timeout=PATIENT, engine=engine_kind)
        async with lock:
            pass  # opens the connection
        proxy.hold("down")
        acquiring = asyncio.ensure_future(lock.acquire())
        await soon(lambda: token_on(valkey))
        acquiring.cancel()
        with pytest.raises(asyncio.CancelledError):
            await acquiring
        proxy.heal()
        await soon(lambda: token_on(valkey) is None, 2, "the attempt is undone")
        await redbolt.asyncio.close()


@on_loop
async def test_a_task_does_not_hold_the_lock_of_another_task(engine_kind, valkey):
    lock = redbolt.asyncio.Lock(valkey.url, NAME, 30, engine=engine_kind)

    async def intrude():
        with pytest.raises(redbolt.LockNotOwned):
            await lock.release()
        assert not await lock.acquire(blocking=False)

    assert await lock.acquire()
    await asyncio.create_task(intrude())
    await lock.release()
    await redbolt.asyncio.close()
