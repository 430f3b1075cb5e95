"""Only a write that is meant to shorten a lease can shorten it, and only such a write caps the lease."""

import asyncio
import time
from contextlib import ExitStack, nullcontext, suppress

import pytest

import redbolt
import redbolt.asyncio
from redbolt._locks.redis.operations import ttl_write
from redbolt._redis.engine.drivers import Request, run
from redbolt.local import LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.system.late_writes.holder import (
    LONG,
    MEDIUM,
    PATIENCE,
    PROXY_ERROR,
    SHORT,
    behind_proxies,
    holding,
)

NAME = "name"
CAP_WARNING = "is valid for only"
OPTIONS = {"timeout": 50, "node_timeout": 10 * SLACK}
LOCKS = {
    "plain": lambda url, **options: redbolt.Lock(url, NAME, **options),
    "reentrant": lambda url, **options: redbolt.ReentrantLock(url, NAME, **options),
    "read": lambda url, **options: redbolt.ReadWriteLock(url, NAME, **options).read,
    "write": lambda url, **options: redbolt.ReadWriteLock(url, NAME, **options).write,
    "permit": lambda url, **options: redbolt.Semaphore(url, NAME, 1, **options),
}


def seconds_on(server):
    if raw(server, "EXISTS", "{name}:timeout"):
        return float(raw(server, "ZRANGE", "{name}:timeout", 0, 0, "WITHSCORES")[1]) / 1000 - time.time()
    return min(raw(server, "PTTL", key) for key in raw(server, "KEYS", "*name*")) / 1000


def send_late(lock, command, args):
    """Send a copy of a write, as a slow network would."""
    engine = lock._lock_engine
    votes = engine.votes()

    def send():
        yield Request(votes, command, lock._server_key, args, 1, lock._lock_spec.node_timeout_ns)

    run(send(), engine)
    assert votes.yes


async def cancel(call):
    with suppress(TimeoutError):
        async with asyncio.timeout(0):
            await call


@pytest.mark.parametrize("kind", LOCKS)
def test_only_a_shortening_write_lowers_the_ttl(valkey, engine_kind, kind):
    lock = LOCKS[kind](valkey.url, engine=engine_kind, **OPTIONS)
    with lock:
        lock.extend(600, replace_ttl=True)
        layout = lock._lock_layout
        send_late(lock, layout.renew, (lock.lease.value, b"9000"))
        send_late(lock, *layout.extend(lock.lease, 9000, shortens=False))
        assert seconds_on(valkey) > 500

        lock.reacquire()
        assert 30 < seconds_on(valkey) < 51
        lock.extend(600)
        assert lock.lease.left() > 600


@pytest.mark.parametrize("kind", ["plain", "reentrant", "read", "write"])
def test_extension_gives_a_ttl_to_a_key_without_one(valkey, engine_kind, kind):
    lock = LOCKS[kind](valkey.url, engine=engine_kind, **OPTIONS)
    with lock:
        for key in raw(valkey, "KEYS", "*name*"):
            raw(valkey, "PERSIST", key)
        lock.reacquire()
        assert 30 < seconds_on(valkey) < 51


def test_cancelled_call_that_adds_time_sets_no_cap_and_can_be_reverted(valkey, engine_kind):
    async def main():
        async with redbolt.asyncio.ReentrantLock(valkey.url, NAME, engine=engine_kind, **OPTIONS) as lock:
            await cancel(lock.acquire())
            await cancel(lock.extend(100))
            await lock.reacquire()
            assert seconds_on(valkey) < 51
            await lock.extend(600)
            assert lock.lease.left() > 600

    asyncio.run(main())


def test_cancelled_shortening_caps_the_lease_and_warns_once(valkey, engine_kind, caplog):
    async def main():
        async with redbolt.asyncio.Lock(valkey.url, NAME, engine=engine_kind, **OPTIONS) as lock:
            await cancel(lock.extend(20, replace_ttl=True))
            for _ in range(2):
                await lock.extend(600)
                assert lock.lease.left() <= 20

    asyncio.run(main())
    assert caplog.text.count(CAP_WARNING) == 1


@pytest.fixture
def hold(valkeys, engine_kind, clock):
    """Acquire a lock behind stalling proxies. Of a RedLock's three servers, only the first stalls."""
    with ExitStack() as stack:

        def hold(lock_type, api="threads", **options):
            nodes = list(valkeys)[: 3 if lock_type.endswith("RedLock") else 1]
            servers = stack.enter_context(behind_proxies(nodes, 1))
            holder = stack.enter_context(holding(lock_type, servers, api, engine_kind, clock))
            holder.acquire(**options)
            return holder

        yield hold


def assert_not_capped(holder):
    holder.check_lease()
    assert holder.lease.left() > LONG - MEDIUM


def assert_capped(holder):
    holder.check_lease()
    assert holder.lease.left() <= SHORT


def shorten_without_reply(holder):
    holder.extend(MEDIUM)
    holder.stall(holder.lock.reacquire, "timeout", shortening=True)


def test_late_nested_acquire_leaves_a_later_extension(hold):
    holder = hold("ReentrantLock", "tasks")
    holder.stall(lambda: holder.lock.extend(MEDIUM), "cancel")  # the acquire then asks for an earlier end
    holder.stall(holder.lock.acquire, "cancel")
    holder.extend(LONG)
    assert_not_capped(holder)


def test_cancelled_nested_release_that_shortens_caps_the_lease(hold):
    holder = hold("ReentrantLock", "tasks")
    holder.enter(timeout=MEDIUM)
    holder.stall(holder.leave, "cancel")
    holder.extend(LONG)
    assert_capped(holder)


def test_late_renewal_of_a_nested_block_leaves_a_later_extension(hold):
    holder = hold("ReentrantLock", timeout=SHORT / 2)
    holder.enter(renew=True)
    holder.stall_renewal("timeout")
    holder.do(holder.leave)
    holder.extend(LONG)
    assert_not_capped(holder)


def test_late_write_on_a_minority_leaves_an_extension_that_misses_another_server(hold):
    holder = hold("RedLock")
    holder.stall(holder.lock.reacquire, "timeout")
    holder.lose_last_server()
    holder.extend(LONG)
    assert_not_capped(holder)


def test_cancelled_extension_does_not_cap_a_later_one(hold, caplog):
    holder = hold("Lock", "tasks")
    holder.stall(lambda: holder.lock.extend(SHORT, replace_ttl=True), "cancel")
    holder.extend(LONG)
    assert_not_capped(holder)
    assert CAP_WARNING not in caplog.text


@pytest.mark.parametrize("shorten", [True, False], ids=["shortening", "lengthening"])
def test_unanswered_extension_of_a_multi_lock_keeps_the_lease_of_its_member_safe(hold, shorten):
    holder = hold("Lock")
    multi = redbolt.MultiLock([holder.lock])
    if shorten:
        multi.extend(MEDIUM)
    holder.stall(lambda: multi.extend(SHORT, replace_ttl=True), "reset")
    multi.extend(LONG)
    (assert_capped if shorten else assert_not_capped)(holder)


@pytest.mark.parametrize("lock_type", ["Lock", "FairLock", "read", "write", "Semaphore", "RedLock"])
def test_answered_shortening_sets_no_cap(hold, lock_type, caplog):
    holder = hold(lock_type)
    for seconds in LONG, SHORT, LONG, SHORT / 2, LONG:
        holder.extend(seconds, replace_ttl=True)
        assert (
            seconds / 2
            < holder.lease.left()
            < holder.servers.seconds_left(lock_type, holder.name)
            <= seconds + 1
        )
    assert CAP_WARNING not in caplog.text


def test_shortening_that_was_never_sent_sets_no_cap(proxy, engine_kind):
    with redbolt.Lock(proxy.url, NAME, SHORT, node_timeout=10 * SLACK, engine=engine_kind) as lock:
        lock.extend(MEDIUM)
        proxy.refuse()
        proxy.reset_connections()
        with pytest.raises(redbolt.NodesUnavailable):
            lock.owned()  # notices that the connection is closed
        with pytest.raises(redbolt.NodesUnavailable):
            lock.reacquire()
        proxy.accept()

        def extends():
            with suppress(redbolt.NodesUnavailable):
                return lock.extend(LONG)

        eventually(extends, PATIENCE)
        assert lock.left() > LONG - MEDIUM


def test_end_between_the_acquire_and_its_renewal_shortens_the_lease(hold):
    holder = hold("ReentrantLock", renew=True)
    holder.renew()
    holder.settle()
    shorter = holder.new_lock(SHORT * 0.75)
    holder.do(shorter.reacquire)
    assert holder.servers.seconds_left("ReentrantLock", holder.name) <= SHORT * 0.75


def test_extension_below_an_end_that_was_shortened_sets_no_cap(hold):
    holder = hold("Lock")
    holder.extend(LONG)
    holder.do(holder.lock.reacquire)
    holder.stall(lambda: holder.lock.extend(MEDIUM, replace_ttl=True), "error")
    holder.extend(LONG)
    assert_not_capped(holder)


def test_shortening_while_a_minority_is_down_sets_no_cap(hold):
    holder = hold("RedLock")
    holder.lose_last_server()
    for seconds in LONG, SHORT, LONG:
        holder.extend(seconds, replace_ttl=True)
        assert seconds / 2 < holder.lease.left() <= seconds


def test_capped_fixed_lease_warns_once(hold, caplog):
    holder = hold("ReentrantLock")
    shorten_without_reply(holder)
    holder.do(holder.lock.reacquire)
    assert CAP_WARNING not in caplog.text  # the cap has cut nothing yet

    holder.enter(timeout=LONG)
    assert caplog.text.count(CAP_WARNING) == 1
    holder.extend(LONG)
    assert caplog.text.count(CAP_WARNING) == 1
    assert_capped(holder)


def test_capped_renewed_lease_does_not_warn(hold, caplog):
    holder = hold("Lock", renew=True)
    shorten_without_reply(holder)
    holder.extend(LONG)
    holder.renew()
    assert_capped(holder)
    assert CAP_WARNING not in caplog.text


def test_server_that_hangs_before_a_shortening_sets_no_cap(hold, caplog):
    holder = hold("RedLock")
    holder.extend(MEDIUM)
    holder.stall(holder.lock.reacquire, "timeout")
    holder.lose_last_server()
    holder.extend(LONG)
    assert_not_capped(holder)
    assert CAP_WARNING not in caplog.text


def test_shortening_is_not_queued_behind_a_stalled_renewal(hold, api):
    holder = hold("RedLock", api, renew=True)
    stalling = holder.servers.proxies[0]
    stalling.stall(holder.name)

    def is_renewal_held_back():
        # A renewal may miss that server. But if one is on its way, moving the clock would time it out.
        if not holder.lock._lock_engine.pending(holder.lease.value):
            holder.renew()
        return stalling.late

    eventually(is_renewal_held_back, PATIENCE)
    holder.extend(MEDIUM)
    holder.do(holder.lock.reacquire)
    holder.extend(1)
    eventually(lambda: len(stalling.late) >= 4, PATIENCE, "the writes are queued behind the renewal")
    assert [argv for argv in stalling.late if b"shorten" in argv] == []
    stalling.reset_stalled()


def test_shortening_without_a_quorum_raises_and_can_be_repeated(hold):
    holder = hold("RedLock")
    holder.extend(MEDIUM)
    holder.settle()
    for proxy in holder.servers.proxies[:2]:
        proxy.stall(holder.name, PROXY_ERROR, shortening=True)
    with pytest.raises(redbolt.NodesUnavailable):
        holder.do(holder.lock.reacquire)
    holder.do(holder.lock.reacquire)
    assert holder.servers.seconds_left("RedLock", holder.name) <= SHORT


def test_server_that_is_not_asked_does_not_confirm_a_shortening(hold):
    holder = hold("RedLock")
    holder.extend(MEDIUM)
    holder.settle()
    holder.lose_last_server()
    holder.servers.proxies[0].stall(holder.name, PROXY_ERROR, shortening=True)
    with pytest.raises(redbolt.NodesUnavailable):
        holder.do(holder.lock.reacquire)


@pytest.mark.parametrize("emptied", [1, 2])
def test_key_that_vanishes_between_the_two_writes_is_lost_only_without_a_quorum(hold, monkeypatch, emptied):
    holder = hold("RedLock")
    holder.extend(MEDIUM)
    holder.settle()
    holder.servers.proxies[0].stall(holder.name, PROXY_ERROR)
    send_exact_ttl = ttl_write._send_exact_ttl

    def delete_first(*args):
        for node in holder.servers.nodes[-emptied:]:
            raw(node, "DEL", holder.name)
        return send_exact_ttl(*args)

    monkeypatch.setattr(ttl_write, "_send_exact_ttl", delete_first)
    with pytest.raises(redbolt.LockLost) if emptied == 2 else nullcontext():
        holder.do(holder.lock.reacquire)
        assert holder.lease.left() <= holder.servers.seconds_left("RedLock", holder.name) <= SHORT


def test_shortening_ends_if_keys_vanish_between_its_two_writes_every_time(hold, monkeypatch):
    holder = hold("RedLock")
    holder.extend(MEDIUM)
    holder.settle()
    send_exact_ttl = ttl_write._send_exact_ttl
    rounds = []

    def hide_keys(*args):
        rounds.append(args)
        assert len(rounds) <= len(holder.servers.nodes)
        for node in holder.servers.nodes:
            raw(node, "RENAME", holder.name, "hidden")
        yield from send_exact_ttl(*args)
        for node in holder.servers.nodes:
            raw(node, "RENAME", "hidden", holder.name)

    monkeypatch.setattr(ttl_write, "_send_exact_ttl", hide_keys)
    with pytest.raises(redbolt.LockLost):
        holder.do(holder.lock.reacquire)


def test_lease_that_ends_between_the_two_writes_is_lost(hold, monkeypatch, clock):
    holder = hold("RedLock")
    holder.extend(MEDIUM)
    holder.settle()
    send_exact_ttl = ttl_write._send_exact_ttl

    def pause_first(*args):
        clock(SHORT)
        return (yield from send_exact_ttl(*args))

    monkeypatch.setattr(ttl_write, "_send_exact_ttl", pause_first)
    with pytest.raises(redbolt.LockLost):
        holder.do(holder.lock.reacquire)


def test_write_before_a_shortening_repeats_the_present_ttl(hold):
    """For a user without PTTL, a late copy of it replaces the TTL."""
    holder = hold("RedLock")
    holder.extend(MEDIUM)
    holder.stall(holder.lock.reacquire, "timeout")
    [write] = holder.servers.proxies[0].late
    assert int(write[-1]) > MEDIUM * 1000


def test_server_that_stalls_between_the_two_writes_caps_the_lease(hold, caplog):
    holder = hold("RedLock")
    shorten_without_reply(holder)
    holder.lose_last_server()
    holder.extend(LONG)
    assert_capped(holder)
    assert caplog.text.count(CAP_WARNING) == 1


@pytest.mark.parametrize("start", ["enter", "hand_to"], ids=["nested block", "adoption"])
def test_cap_applies_to_a_renewal_that_starts_later(hold, start):
    holder = hold("ReentrantRedLock")
    shorten_without_reply(holder)
    getattr(holder, start)(timeout=LONG, renew=True)
    holder.settle()
    holder.lose_last_server()
    holder.renew(share=1 - SHORT / 2 / max(SHORT, holder.lease.left()))
    assert_capped(holder)
    holder.settle()  # a renewal's deadline on the moved clock would keep the watchdog alive after the test


def test_cap_applies_to_a_running_renewal(hold):
    holder = hold("RedLock", renew=True)
    shorten_without_reply(holder)
    holder.extend(LONG)
    assert_capped(holder)


def test_nested_block_gets_its_whole_timeout_after_a_release_met_a_hung_minority(hold):
    holder = hold("ReentrantRedLock")
    holder.enter(timeout=LONG)
    holder.stall(holder.leave, "timeout")
    holder.enter(timeout=LONG)
    assert_not_capped(holder)


def test_renewing_block_whose_release_meets_a_hung_minority_leaves_no_cap(hold, caplog):
    holder = hold("ReentrantRedLock")
    holder.enter(timeout=MEDIUM, renew=True)
    holder.stall(holder.leave, "timeout")
    holder.extend(LONG)
    assert_not_capped(holder)
    assert CAP_WARNING not in caplog.text


def test_cap_that_keeps_a_renewed_lease_from_passing_max_hold_is_reported(hold, caplog):
    holder = hold("RedLock")
    holder.hand_to(renew=True, max_hold=MEDIUM * 2)
    shorten_without_reply(holder)
    holder.extend(1)
    assert CAP_WARNING not in caplog.text
    holder.extend(LONG)
    assert caplog.text.count(CAP_WARNING) == 1


@pytest.mark.timing
def test_wait_for_a_hung_server_does_not_outlast_the_shortened_lease(valkeys, engine_kind):
    hung, *slow = nodes = list(valkeys)[:3]
    lock = redbolt.RedLock([node.url for node in nodes], NAME, engine=engine_kind, **OPTIONS)
    lock.acquire()
    eventually(lambda: lock.extend(1) and raw(hung, "TTL", NAME) > OPTIONS["timeout"])
    raw(hung, "CLIENT", "PAUSE", 3000)
    for node in slow:
        raw(node, "CLIENT", "PAUSE", 1200)
    assert lock.extend(2, replace_ttl=True)
    assert lock.held


@pytest.mark.timing
def test_shortening_gives_its_quorum_the_whole_node_timeout(valkeys, engine_kind):
    nodes = list(valkeys)[:3]
    lock = redbolt.RedLock([node.url for node in nodes], NAME, engine=engine_kind, **OPTIONS)
    lock.acquire()
    for node in nodes:
        raw(node, "CLIENT", "PAUSE", 300)
    with pytest.raises(redbolt.LockLost):  # the servers answer, but after the short lease has ended
        lock.extend(0.1, replace_ttl=True)


@pytest.mark.heavy
def test_nested_calls_with_replicas_report_no_cap(engine_kind, caplog):
    with LocalNodes(2, config=("--repl-diskless-sync-delay", "0")) as (primary, replica):
        raw(replica, "REPLICAOF", primary.host, primary.port)
        eventually(lambda: raw(primary, "WAIT", 1, 10), 20)
        options = {"replicas": 1, "replica_timeout": 20, "node_timeout": 20, "engine": engine_kind}
        renewed = redbolt.ReentrantLock(primary.url, NAME, **options)
        fixed = redbolt.ReentrantLock(primary.url, NAME, 600, **options)
        renewed.acquire()
        fixed.acquire()
        renewed.release()
        fixed.release()
        redbolt.close()
    assert CAP_WARNING not in caplog.text
