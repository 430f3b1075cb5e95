"""Quick tests for mutants that otherwise only timing tests, or a few parametrized cases, would kill.

They wait for events and move the clock, so the speed of the machine does not decide whether a mutant dies.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import uuid
from contextlib import ExitStack, suppress
from functools import partial

import pytest

import redbolt
import redbolt.asyncio
from redbolt._base.clock import now_ns
from redbolt._locks.redis.waiting.lock_registry import MIN_STREAK_ACQUISITIONS
from redbolt._redis.engine.listener import Listener
from redbolt._redis.protocol.commands import QUEUE_JOIN
from redbolt._redis.protocol.quorum import GRANTED, UNDECIDED
from tests.support import steps
from tests.support.clients import SLACK, Client, eventually, raw
from tests.support.deployments import FOREIGN_TOKEN, NAME, Deployment, command_calls, take_and_release
from tests.support.event_loops import eventually_async, on_loop
from tests.support.monitor import Monitor
from tests.support.programs import expect, program, send_line
from tests.support.proxy import FaultProxy
from tests.support.requests import KEY, TOKEN, InBackground, attempt, by_command, causes
from tests.support.resp import OK, PONG
from tests.support.scripted_node import ScriptedNode
from tests.support.waiters import HeldSection, Holder, Waiters, assert_no_keys_left, token_on

NODE_TIMEOUT = 5 * SLACK  # a node timeout that a busy machine does not reach
LONG_TIMEOUT = 600  # seconds: a timeout or lease that only a clock jump reaches
NS_PER_SECOND = 10**9


@pytest.fixture
def single_node(engine_kind, valkeys):
    with Deployment("Lock", engine_kind, list(valkeys)) as deployment:
        yield deployment


def test_a_release_does_not_delete_the_token_of_another_client(single_node):
    for _ in range(3):  # the engine first uses a script, then probes for the native command, then uses it
        lock = single_node.lock()
        assert lock.acquire()
        single_node.take()
        with pytest.raises(redbolt.LockLost):
            lock.release()
        assert token_on(single_node.servers[0]) == FOREIGN_TOKEN.encode()
        single_node.free()


def test_two_of_four_nodes_do_not_grant_a_lock(engine_kind, valkeys):
    servers = list(valkeys)[:4]
    for server in servers[:2]:
        raw(server, "SET", NAME, FOREIGN_TOKEN)
    lock = redbolt.RedLock(
        [server.url for server in servers], NAME, 30, node_timeout=NODE_TIMEOUT, engine=engine_kind
    )
    assert not lock.acquire(blocking=False)


def test_a_hand_off_that_only_a_minority_accepts_is_undone(engine_kind, valkeys):
    accepting, *refusing = servers = list(valkeys)[:3]
    with ExitStack() as stack:
        proxies = [stack.enter_context(FaultProxy(server)) for server in refusing]
        urls = [node.url for node in (accepting, *proxies)]
        lock = redbolt.RedLock(urls, NAME, LONG_TIMEOUT, node_timeout=LONG_TIMEOUT, engine=engine_kind)
        holder = Holder(lock)
        old_token = holder.lease.token  # reading the token forces the hand-off to replace it
        eventually(lambda: all(token_on(server) == old_token for server in servers))
        for server in refusing:
            raw(server, "SET", NAME, FOREIGN_TOKEN)
        waiters = Waiters(lambda: lock)
        waiters.join(0)

        # The exchange stays undecided until the test has seen its token, which only the undo deletes.
        for proxy in proxies:
            proxy.hold("down")
        releasing = holder.start_release()
        eventually(lambda: token_on(accepting) != old_token, what="the minority accepts the exchange")
        new_token = token_on(accepting)
        assert new_token is not None
        for proxy in proxies:
            proxy.clear_faults()

        try:
            with suppress(redbolt.LockLost):  # whether the release raises depends on the order of the replies
                releasing.result()
            eventually(lambda: token_on(accepting) != new_token, what="the exchange is undone")
            assert waiters.served == []
        finally:
            for server in refusing:
                raw(server, "DEL", NAME)
            waiters.end()


def test_a_hand_off_does_not_overwrite_the_token_of_another_client(single_node):
    for _ in range(3):  # the engine first uses a script, then probes for the native command, then uses it
        lock, waiters = single_node.lock(), Waiters(single_node.lock)
        assert lock.acquire()
        assert lock.lease.token  # reading the token forces the hand-off to replace it
        waiters.join(0)
        single_node.take()
        with pytest.raises(redbolt.LockLost):
            lock.release()
        assert token_on(single_node.servers[0]) == FOREIGN_TOKEN.encode()
        single_node.free()
        waiters.end()


def test_a_key_that_a_hand_off_restored_is_deleted_by_the_next_release(engine_kind, valkeys):
    missing_key_node, *others = servers = list(valkeys)[:3]
    with ExitStack() as stack:
        proxies = [stack.enter_context(FaultProxy(server)) for server in others]
        urls = [node.url for node in (missing_key_node, *proxies)]
        lock = redbolt.RedLock(urls, NAME, 30, node_timeout=NODE_TIMEOUT, engine=engine_kind)

        def hold_as_successor():
            with lock:
                eventually(lambda: token_on(missing_key_node) == lock.lease.token, what="the key is restored")

        holder = Holder(lock)
        token = holder.lease.token  # reading the token forces the hand-off to replace it
        eventually(lambda: all(token_on(server) == token for server in servers))
        raw(missing_key_node, "DEL", NAME)
        successor = InBackground(hold_as_successor)
        eventually(lambda: lock._wait_queue.waiters)
        for proxy in proxies:
            proxy.hold("down")  # the node without the key replies before the quorum does
        with Monitor(missing_key_node) as monitor:
            releasing = holder.start_release()
            eventually(
                lambda: any(words[0] == ".GET" for words in monitor.seen()), what="the exchange is refused"
            )
        for proxy in proxies:
            proxy.clear_faults()
        releasing.result()
        successor.result()
        assert_no_keys_left(servers)


def test_a_change_of_the_key_does_not_give_a_waiter_the_lock(single_node, clock):
    single_node.take(LONG_TIMEOUT * 1000)
    lock = single_node.lock(timeout=LONG_TIMEOUT, waiting="tracking", node_timeout=100 * LONG_TIMEOUT)
    waiter = InBackground(lambda: lock.acquire(blocking_timeout=10 * LONG_TIMEOUT))
    eventually(single_node.ttl_query_count, what="the waiter listens for notifications")
    tries = command_calls(single_node.servers[0], "SET")

    def has_tried_again():
        single_node.renew(LONG_TIMEOUT * 1000)
        clock(10)
        # A second retry shows that the first was handled.
        return command_calls(single_node.servers[0], "SET") > tries + 1

    eventually(has_tried_again)
    clock(11 * LONG_TIMEOUT)
    assert waiter.result() is False


def test_waiter_retries_even_if_its_listener_never_responds(single_node, monkeypatch, clock):
    monkeypatch.setattr(Listener, "track", lambda *arguments: None)
    single_node.take()
    lock = single_node.lock(waiting="tracking")
    waiter = InBackground(lambda: take_and_release(lock))
    eventually(lambda: lock.waiting.reason == "it was asked for")
    single_node.free()
    clock(1)
    assert waiter.result(5).granted


def test_the_lease_of_a_thread_that_has_ended_is_not_renewed(single_node, clock):
    def acquire(name):
        lock = redbolt.Lock(single_node.urls[0], name, engine=single_node.engine_kind)
        assert lock.acquire()
        single_node.renew(10_000, name)
        return lock, lock.lease

    _still_referenced = InBackground(lambda: acquire(NAME)).result()
    clock(2)
    control_lock, _ = acquire("witness")
    clock(11)
    eventually(
        lambda: raw(single_node.servers[0], "PTTL", "witness") > 10_000, what="a later lease is renewed"
    )
    assert raw(single_node.servers[0], "PTTL", NAME) <= 10_000
    control_lock.release()


def test_a_release_reports_a_loss_even_if_the_token_is_back(single_node, clock):
    lock = redbolt.Lock(single_node.urls[0], NAME, engine=single_node.engine_kind)
    assert lock.acquire()
    token = token_on(single_node.servers[0])
    single_node.free()
    clock(11)
    assert lock.lost.wait(NODE_TIMEOUT)
    single_node.take(token=token.decode())
    with pytest.raises(redbolt.LockLost, match=lock.lost.reason):
        lock.release()


def test_a_failed_connect_delays_the_connects_of_other_locks(engine_of, valkey, clock):
    with FaultProxy(valkey) as proxy:
        first, second = (engine_of(f"{proxy.url}/{db}") for db in (0, 1))
        proxy.refuse()
        clock(100 * LONG_TIMEOUT)
        eventually(lambda: "refused" in causes(attempt(first, limit=0.05))[0].lower())
        clock(-100 * LONG_TIMEOUT)  # the back-off now outlasts the test
        proxy.accept()
        for _ in range(5):  # a stall may end an attempt before it would connect
            assert attempt(second, limit=0.05).verdict == UNDECIDED
        raw(proxy, "PING")  # the proxy accepts any earlier connection before this one
        assert proxy.connections == 1


def test_exiting_process_waits_for_a_server_with_a_pending_undo(engine_kind, valkey):
    """The process waits for 0.1 s. A stall can only lengthen an exit, so every exit must take that long."""
    with FaultProxy(valkey) as proxy:
        proxy.hold("down")
        command = [
            sys.executable,
            "-m",
            "tests.long.mutants.exit_with_pending_undo",
            f"{proxy.url}/1",
            engine_kind,
        ]
        for _ in range(3):
            assert int(subprocess.check_output(command)) > 0.09 * NS_PER_SECOND


@pytest.mark.timing
@pytest.mark.every_case
def test_an_exiting_process_finishes_a_handshake_to_send_its_undo(engine_kind, valkey):
    how = "with a delete that nobody waits for on new connections"
    with FaultProxy(valkey) as proxy:
        with program(
            "exit_while_holding", "end", urls=[f"{proxy.url}/1"], engine_kind=engine_kind, how=how
        ) as process:
            expect(process, "held")
            assert raw(valkey, "INFO", "keyspace")
            proxy.delay(down=0.01)  # below the 0.1 s that the exit waits
            send_line(process)
            assert process.communicate(timeout=NODE_TIMEOUT) == ("", "")
        eventually(lambda: not raw(valkey, "INFO", "keyspace"), 1, "the key is deleted")


def test_validity_counts_from_before_the_attempt(engine_kind, valkey, clock):
    with FaultProxy(valkey) as proxy:
        lock = redbolt.Lock(proxy.url, NAME, LONG_TIMEOUT, node_timeout=LONG_TIMEOUT, engine=engine_kind)
        with lock:
            pass  # opens the connection
        proxy.hold("down")
        acquiring = InBackground(lambda: lock.acquire(blocking=False) and lock.lease)
        eventually(lambda: token_on(valkey))
        sent_ns = now_ns()
        clock(100)
        proxy.clear_faults()
        assert acquiring.result()._expiry_ns <= sent_ns + LONG_TIMEOUT * NS_PER_SECOND


def test_a_lease_ends_when_it_is_handed_off(single_node):
    make_lock = partial(single_node.lock, timeout=LONG_TIMEOUT, node_timeout=LONG_TIMEOUT)
    holder, waiters, section = Holder(make_lock()), Waiters(make_lock), HeldSection()
    assert holder.lease.token  # reading the token forces the hand-off to replace it
    waiters.join(0, inside=section)
    holder.start_release().result()
    successor = section.inside()
    held = successor.held, holder.lease.held
    has_ended = holder.lease._ended
    section.leave()
    waiters.end()
    assert held == (True, False)
    assert has_ended


def test_validity_counts_from_before_the_hand_off(engine_kind, valkey, clock):
    with FaultProxy(valkey) as proxy:
        make_lock = partial(
            redbolt.Lock,
            proxy.url,
            NAME,
            LONG_TIMEOUT,
            sleep=LONG_TIMEOUT,
            node_timeout=LONG_TIMEOUT,
            engine=engine_kind,
        )
        holder, waiters, section = Holder(make_lock()), Waiters(make_lock), HeldSection()
        token = holder.lease.token  # reading the token forces the hand-off to replace it
        waiters.join(0, inside=section)
        proxy.hold("down")
        releasing = holder.start_release()
        eventually(lambda: token_on(valkey) not in (token, None))
        sent_ns = now_ns()
        clock(100)
        proxy.clear_faults()
        valid_until_ns = section.inside()._expiry_ns
        releasing.result()
        section.leave()
        waiters.end()
    assert valid_until_ns <= sent_ns + LONG_TIMEOUT * NS_PER_SECOND


def time_out_an_attempt(engine, node, clock, limit=LONG_TIMEOUT):
    """Move the clock past an attempt's timeout, once the node has received the attempt."""
    attempting = InBackground(lambda: attempt(engine, lease=100 * LONG_TIMEOUT * SLACK, limit=limit))
    eventually(lambda: node.received("SET"))
    clock(limit * SLACK)
    assert attempting.result().verdict == UNDECIDED


def test_an_undo_is_sent_on_the_connection_of_its_attempt(engine_of, clock):
    with ScriptedNode([steps.ignore_rest()], answer=by_command(PING=PONG)) as node:
        engine = engine_of(node.url)
        time_out_an_attempt(engine, node, clock)
        # The node may read the retried undo, on another connection, before the original undo.
        undos = eventually(lambda: [undo for undo in node.received("EVAL") if undo.connection == 0])
        engine.close()
        assert undos[0].argv[-2:] == (KEY, TOKEN)


def test_undo_is_retried_before_the_server_closes_the_old_connection(engine_of, clock):
    """The attempt may have been executed, and only its reply lost."""
    abandoned, may_end = threading.Event(), threading.Event()
    unanswered = [steps.expect("SET"), steps.expect("EVAL"), steps.expect_end()]
    script = [*unanswered, steps.tell(abandoned), steps.wait(may_end), steps.hang_up()]
    with ScriptedNode(script, answer=by_command(PING=PONG, SET=OK)) as node:
        engine = engine_of(node.url)
        time_out_an_attempt(engine, node, clock, limit=10)
        eventually(lambda: node.received("EVAL"))
        clock(20 * SLACK)  # after 30 s the engine closes the connection, which also retries the undo
        eventually(abandoned.is_set)
        eventually(lambda: attempt(engine, token=b"next").verdict == GRANTED)
        undone_on = [one.connection for one in node.received("EVAL") if TOKEN in one.argv]
        may_end.set()
    assert 0 in undone_on  # the node may read its connections in any order, so 0 need not be first
    assert max(undone_on) > 0


def test_the_queue_leaves_the_lock_free_after_sixteen_turns(valkey):
    """A waiter outside the queue can then acquire the lock. The test simulates the queued waiters."""
    _eval, script, *_ = QUEUE_JOIN.variants[-1]
    run_script = partial(raw, valkey, "EVAL", script, 3, NAME, "tickets", "places")
    tickets = [b"%02d" % number for number in range(20)]
    channel = "redbolt_mailbox:1"
    long_ms = LONG_TIMEOUT * 1000

    with Client(valkey) as listener:
        listener.ask("SUBSCRIBE", channel)
        raw(valkey, "SET", NAME, FOREIGN_TOKEN, "PX", long_ms)
        for arrival, ticket in enumerate(tickets):
            run_script("join", ticket, arrival, f"{channel} %d {long_ms} ", long_ms)

        reserved_for = []
        for ticket in tickets[:-1]:
            raw(valkey, "DEL", NAME)
            run_script("leave", ticket)
            reserved_for.append(token_on(valkey))

    assert reserved_for == [*tickets[1:16], None, *tickets[17:]]


def test_looping_holder_yields_the_lock_after_a_streak_of_holds(engine_kind, valkey, clock):
    name = uuid.uuid4().hex  # the holds of an earlier test would count towards the streak
    make_lock = partial(
        redbolt.Lock, valkey.url, name, 10 * LONG_TIMEOUT, node_timeout=LONG_TIMEOUT, engine=engine_kind
    )
    lock, waiters = make_lock(), Waiters(make_lock)
    clock(LONG_TIMEOUT)
    for _ in range(MIN_STREAK_ACQUISITIONS):
        with lock:
            clock(0.1)
    clock(-LONG_TIMEOUT)  # the yield delay now outlasts the test
    tries = command_calls(valkey, "SET")

    waiters.join(0, lock)
    has_tried = command_calls(valkey, "SET") > tries
    is_won = raw(valkey, "SET", name, FOREIGN_TOKEN, "NX")
    served = list(waiters.served)

    raw(valkey, "DEL", name)
    clock(LONG_TIMEOUT + 1)
    assert waiters.end() == [True]
    assert (has_tried, served) == (False, [])
    assert is_won


@on_loop
async def test_an_acquire_that_is_cancelled_before_its_reply_is_undone(engine_kind, valkey):
    with FaultProxy(valkey) as proxy:
        lock = redbolt.asyncio.Lock(proxy.url, NAME, 30, node_timeout=NODE_TIMEOUT, engine=engine_kind)
        async with lock:
            pass  # opens the connection
        proxy.hold("down")
        acquiring = asyncio.ensure_future(lock.acquire())
        await eventually_async(lambda: token_on(valkey))
        acquiring.cancel()
        with pytest.raises(asyncio.CancelledError):
            await acquiring
        proxy.clear_faults()
        await eventually_async(lambda: token_on(valkey) is None, 2, "the attempt is undone")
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
