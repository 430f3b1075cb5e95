"""A release serves one waiting process, in the order of arrival."""

import pytest
from redis.crc import key_slot

from redbolt import LockLost
from redbolt._locks.redis.waiting import server_queue
from redbolt.local import LocalCluster, LocalSentinels
from tests.redis.clients.test_cluster import SlotMove
from tests.support.clients import eventually, raw
from tests.support.contenders import ENTRIES, QUEUED_LOCK_TYPES, TICKETS, WAIT_TIMEOUT
from tests.support.monitor import Monitor

pytestmark = pytest.mark.usefixtures("notifications_only")
STOCK = "{name}stock"


@pytest.mark.parametrize("lock_type", QUEUED_LOCK_TYPES)
def test_release_wakes_only_the_next_waiter(contenders, lock_type):
    contenders.lock_type = lock_type
    queued = [contenders.holder(), *(contenders.waiter() for _ in range(3))]
    assert all(0 < contenders.ask("TTL", key) <= 90 for key in (TICKETS, ENTRIES))
    with Monitor(contenders.server) as monitor:
        contenders.assert_served_in_order(*queued)
        seen = monitor.seen()
    messages = [argv[2].split()[1] for argv in seen if argv[0] == ".PUBLISH" and "mailbox" in argv[1]]
    assert len(messages) - messages.count("watch") <= 3


@pytest.mark.parametrize("lock_type", QUEUED_LOCK_TYPES)
def test_holder_that_acquires_again_joins_the_end_of_the_queue(contenders, lock_type):
    contenders.lock_type = lock_type
    holder, *others = contenders.holder(), contenders.waiter(), contenders.waiter()
    holder.release()
    others[0].wait_until_held()
    contenders.wait_for_tickets(1 if "Semaphore" in lock_type else 2)
    holder.acquire()
    contenders.wait_for_tickets(2 if "Semaphore" in lock_type else 3)
    contenders.assert_served_in_order(*others, holder)


def test_waiter_with_its_own_token_is_served_in_queue_order(contenders):
    holder, own = contenders.holder(), contenders.new()
    own.acquisition = own.start(lambda: own.lock.acquire(token="mine"))
    contenders.wait_for_tickets(2)
    last = contenders.waiter()
    holder.release()
    own.wait_until_held()
    assert contenders.ask("GET", "name") == b"mine"
    contenders.assert_served_in_order(own, last)


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_queued_waiters_leave_no_keys_in_the_tracking_table(contenders, lock_type):
    contenders.lock_type = lock_type
    contenders.ask("FLUSHALL")
    contenders.assert_served_in_order(contenders.holder(), contenders.waiter(), contenders.waiter())
    eventually(lambda: contenders.ask("INFO", "stats")["tracking_total_keys"] == 0)


def test_semaphore_admits_as_many_waiters_as_it_has_permits(contenders):
    contenders.lock_type = "Semaphore"
    holders = [contenders.new(permits=2).acquire().wait_until_held() for _ in range(2)]
    queued = [contenders.waiter(permits=2) for _ in range(4)]
    for pair in (queued[:2], queued[2:]):
        assert not any(contender.acquisition.done() for contender in pair)
        for holder in holders:
            holder.release()
        holders = [contender.wait_until_held() for contender in pair]
    for holder in holders:
        holder.release()
    contenders.wait_for_tickets(0)


def test_names_that_differ_in_braces_have_separate_queues():
    names = [b"a", b"{a}", b"{a}:sleepers", b"{a}:tickets"]
    keys = {key for name in names for key in server_queue.keys_of_queue(name)}
    assert len(keys) == 8
    assert {key_slot(key) for key in keys} == {key_slot(b"a")}


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_multi_lock_removes_the_queue_entries_of_its_members(contenders, lock_type):
    contenders.lock_type = lock_type
    holder, both = contenders.holder(), contenders.new()
    other = getattr(both.api, lock_type)(both.url, "other", engine=contenders.engine_kind, node_timeout=2)
    both.lock = both.api.MultiLock(both.lock, other)
    both.acquire()
    contenders.wait_for_tickets(2)
    contenders.assert_served_in_order(holder, both, contenders.waiter())


def test_holder_that_lost_its_lease_leaves_the_queue_on_release(contenders):
    holder, waiter = contenders.holder(), contenders.waiter()
    contenders.ask("DEL", "name")
    with pytest.raises(LockLost):
        holder.release()
    contenders.assert_served_in_order(waiter)


@pytest.fixture
def sellers(contenders):
    """A transaction that has the hot lock, and one that waits for it."""
    contenders.transaction(warm := contenders.new()).acquisition.result(WAIT_TIMEOUT)["{name}other"] = 1
    warm.commit()  # loads the commit script into the server's cache
    second, first = contenders.holder(), contenders.transaction(contenders.new())
    contenders.wait_for_tickets(2)
    second.release()
    first.acquisition.result(WAIT_TIMEOUT)
    contenders.transaction(second)
    contenders.wait_for_tickets(2)
    return first, second


@pytest.mark.parametrize("value", [b"", b"3:a =\r\n\0\xff:", None, b"x" * 20_000], ids=lambda v: repr(v)[:9])
def test_queued_transaction_reads_the_previous_transactions_write(contenders, sellers, value):
    first, second = sellers
    if value is not None:
        first.acquisition.result()[STOCK] = value
    first.commit()
    assert second.acquisition.result(WAIT_TIMEOUT)[STOCK] == value
    second.commit()
    contenders.wait_for_tickets(0)


def test_a_transaction_begins_with_a_full_lease(contenders, sellers):
    first, second = sellers
    first.acquisition.result()[STOCK] = 1
    with Monitor(contenders.server) as monitor:
        first.commit()
        second.acquisition.result(WAIT_TIMEOUT)
        writes = [argv for argv in monitor.seen() if argv[0] in ("SET", ".SET") and argv[1] == "name"]
    assert writes[-1][-1] == "30000"  # checks the SET itself, since a renewal could mask a short TTL
    assert contenders.ask("PTTL", "name") > 15_000
    assert second.do(second.lock.left) > 15
    second.commit()


def test_reservation_message_contains_no_transaction_data(contenders, sellers):
    """No data is published even if the waiter's entry requests it with a digest, as older versions do."""
    first, second = sellers
    [ticket] = contenders.ask("ZRANGE", TICKETS, 1, 1)
    assert contenders.ask("HGET", ENTRIES, ticket).split(b" ")[-1] == b""
    contenders.ask("HSET", ENTRIES, ticket, contenders.ask("HGET", ENTRIES, ticket) + b"a" * 40)
    first.acquisition.result()[STOCK] = "secret"
    with Monitor(contenders.server) as monitor:
        first.commit()
        assert second.acquisition.result(WAIT_TIMEOUT)[STOCK] == b"secret"
        messages = [argv[2] for argv in monitor.seen() if argv[0] == ".PUBLISH"]
    second.commit()
    assert [message.split(" ", 1)[1] for message in messages] == ["reserved 0"]


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster() as created:
        yield created


@pytest.mark.slow
@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock", "Semaphore"])
def test_waiters_are_served_in_order_in_a_cluster(cluster, contenders, lock_type):
    contenders.lock_type = contenders.name = lock_type
    contenders.url, contenders.server = cluster.url, SlotMove(cluster, lock_type).source
    contenders.assert_served_in_order(contenders.holder(), contenders.waiter(), contenders.waiter())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a{b", "a}b", "a{}b"])
def test_waiter_uses_no_queue_if_its_keys_would_be_in_another_slot(cluster, contenders, name):
    contenders.url, contenders.name = cluster.url, name
    holder, waiter = contenders.new().acquire().wait_until_held(), contenders.new().acquire()
    eventually(lambda: "no queue" in waiter.lock.waiting.reason)
    contenders.assert_served_in_order(holder, waiter)


def serve_in_any_order(queued):
    while queued:
        [holder] = eventually(lambda: [contender for contender in queued if contender.acquisition.done()], 5)
        holder.wait_until_held().release()
        queued.remove(holder)


@pytest.mark.slow
def test_all_waiters_acquire_after_a_slot_migration(cluster, contenders, frequent_confirmations):
    move = SlotMove(cluster, "name")
    contenders.url, contenders.server = cluster.url, move.source
    queued = [
        contenders.new(timeout=30).acquire().wait_until_held(),
        *(contenders.waiter(timeout=30) for _ in range(3)),
    ]
    move.begin()
    move.keys()
    move.end()
    serve_in_any_order(queued)


@pytest.mark.slow
@pytest.mark.parametrize("server", ["valkey"], indirect=True)
def test_all_waiters_acquire_before_and_after_a_sentinel_failover(contenders, monkeypatch):
    with LocalSentinels(replicas=1) as group:
        contenders.url, contenders.server = group.url, group.primary
        contenders.assert_served_in_order(contenders.holder(), contenders.waiter(), contenders.waiter())
        monkeypatch.undo()
        queued = [contenders.holder(), contenders.waiter(), contenders.waiter()]
        [replica] = [node for node in group.servers if node is not contenders.server]
        eventually(lambda: raw(replica, "ZCARD", TICKETS) == 3, 10)
        group.fail_over()
        serve_in_any_order(queued)


@pytest.mark.parametrize("lock_type", ["ReentrantLock", "FencedLock", "WriteLock"])
def test_contended_locks_reenter_but_only_reentrant_lock_takes_the_fast_path(
    contenders, monkeypatch, lock_type
):
    monkeypatch.setattr("redbolt._locks.redis.waiting.queue.HOT_NS", 60_000_000_000)
    contenders.lock_type = lock_type
    holder, other = contenders.holder(), contenders.waiter()
    holder.release()
    other.wait_until_held()
    other.lock._lock_profile.registry.leases.clear()  # as if that holder were in another process
    holder.acquire()
    contenders.wait_for_tickets(2)
    assert (holder.lock._wait_queue.ticket_cache is not None) == (lock_type == "ReentrantLock")

    other.release()
    holder.wait_until_held().acquire().wait_until_held()
    other.acquire()
    contenders.wait_for_tickets(2)
    assert holder.do(lambda: holder.lock.hold_count) == 2
    holder.release()
    contenders.assert_served_in_order(holder, other)
